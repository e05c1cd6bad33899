"""The report of `consort verify` in a real browser, compared with `report.json`.

`CLIENT_TEST_REPORT` is the report's folder, and `CLIENT_TEST_BROWSER` a Chromium.
"""

import json
import os
import shutil
from pathlib import Path

from common import run, same, true
from playwright.sync_api import expect, sync_playwright

FOLDER = Path(os.environ["CLIENT_TEST_REPORT"])
REPORT = json.loads((FOLDER / "report.json").read_text())


def opens_with_a_row_per_keyspace():
    same(page.locator("h2").all_inner_texts()[:2], ["Keyspaces", "Timeline"])
    expect(page.locator("#keyspaces")).to_be_in_viewport()
    for number, keyspace in enumerate(REPORT["keyspaces"]):
        row = page.locator("#keyspaces tr").nth(number + 1)
        cells, checks = row.locator("td").all_inner_texts(), len(keyspace["verdicts"])
        same(cells[1:3], [keyspace["kind"], f"{checks} of {checks} checks passed"])
        same(int(cells[3].replace(" ", "")), keyspace["operations"])
        same(cells[7] != "0", any(verdict["exempt"] for verdict in keyspace["verdicts"]))
        expect(page.locator(f"#checks-{number}")).to_be_hidden()
        row.locator("a").first.click()
        expect(page.locator(f"#checks-{number}")).to_be_visible()


def the_timeline_links_to_each_fault():
    true(REPORT["faults"], "there was no fault")
    for number, fault in enumerate(REPORT["faults"]):
        expect(page.locator("#timeline")).to_contain_text(fault["kind"])
        page.locator(f'#timeline a[href="#fault-{number}"] rect').click()
        expect(page.locator("tr:target")).to_contain_text(fault["what"])
    same(page.locator("img").count(), 0)


with sync_playwright() as playwright:
    page = playwright.chromium.launch(executable_path=shutil.which(os.environ["CLIENT_TEST_BROWSER"])).new_page()
    page.goto((FOLDER / "report.html").as_uri())
    run(opens_with_a_row_per_keyspace, the_timeline_links_to_each_fault)
