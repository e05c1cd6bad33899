"""The dashboard's charts and colours under faults, in a real browser, over HTTPS and behind the admin password.

The environment is that of `page.py`, plus `CLIENT_TEST_ADMIN_PASSWORD`.
"""

import colorsys
import os
import re
import shutil

import redis
from common import NODES, run, same, true, until
from playwright.sync_api import expect, sync_playwright

PAGES = os.environ["CLIENT_TEST_PAGES"].split(",")
PASSWORD = os.environ["CLIENT_TEST_ADMIN_PASSWORD"]
MARKUP = "<img src=x>:"
CHARTS = ["commands_per_second", "lag_seconds", "read_p99_seconds", "write_p99_seconds"]

client = redis.Redis(*NODES[0], socket_timeout=30)
errors = []
expect.set_options(timeout=30_000)


def open_page(node):
    page = browser.new_page(viewport={"width": 1100, "height": 1400}, ignore_https_errors=True)
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.goto(PAGES[node].replace("://", f"://admin:{PASSWORD}@"))
    expect(page.locator("#map circle")).to_have_count(3)
    return page


def colours(page, selector, style):
    """Classifies the rendered colours as red, green or other."""

    def name(colour):
        hue, _, saturation = colorsys.rgb_to_hls(*(int(part) / 255 for part in re.findall(r"\d+", colour)[:3]))
        if saturation > 0.1 and not 20 < hue * 360 < 325:
            return "red"
        return "green" if saturation > 0.1 and 80 < hue * 360 < 170 else "other"

    script = "([selector, style]) => [...document.querySelectorAll(selector)].map(e => getComputedStyle(e)[style])"
    return [name(colour) for colour in page.evaluate(script, [selector, style])]


def expect_colours(page, selector, style, expected):
    until(lambda: colours(page, selector, style) == expected, f"{selector} to be {expected}")


def writes(key):
    try:
        return client.set(key, "1")
    except redis.RedisError:
        return False


def history_needs_the_password():
    same(browser.new_page(ignore_https_errors=True).request.get(f"{PAGES[0]}api/history/5m").status, 401)


def charts_show_what_happened_before_the_page_was_opened():
    client.execute_command("KEYSPACE", "CREATE", MARKUP, "STRATEGY", "raft")
    client.execute_command("KEYSPACE", "CREATE", "cart:", "STRATEGY", "multi-primary")
    until(lambda: writes("cart:a"), "a write")
    client.get("cart:a")
    page = open_page(0)
    for chart in CHARTS:
        expect(page.locator(f'#{chart} path[data-keyspace="cart:"]')).to_have_count(1)
        expect(page.locator(f"#{chart} text.x").nth(1)).to_have_text(re.compile(r"^\d\d:\d\d"))
        expect(page.locator(f"#{chart} text.y").first).to_have_text("0.1 ms" if "p99" in chart else "0")
    expect(page.locator("#write_p99_seconds text.y").last).to_have_text(re.compile(r"^[\d.]+ m?s$"))
    page.locator("#commands_per_second").hover(position={"x": 100, "y": 50})
    expect(page.locator(".tooltip")).to_contain_text("(all other keys)")
    page.locator("#legend button", has_text=MARKUP).click()
    expect(page.locator("#commands_per_second path")).to_have_count(1)
    expect(page.locator("#write_p99_seconds")).to_contain_text("No writes")
    same(page.locator("img").count(), 0)
    with page.expect_response("**/api/history/1h") as response:
        page.select_option("#range", "1h")
    same(response.value.json()["step_ms"], 12_000)
    with page.expect_response("**/api/history/24h") as response:
        page.select_option("#range", "24h")
    same(response.value.json()["step_ms"], 288_000)
    page.set_viewport_size({"width": 400, "height": 800})
    until(lambda: page.evaluate("document.documentElement.scrollWidth") <= 400, "the page to fit a phone")
    page.close()


def feeds_are_listed():
    client.execute_command("KEYSPACE", "FEED", "order:", "TO", "<img src=y>")
    page = open_page(0)
    cells = page.locator("#feeds td")
    expect(cells).to_contain_text(["order:", "<img src=y>", "running"])
    until(lambda: writes("order:1"), "a write")
    expect(cells.nth(3)).to_have_text(re.compile(r"^[1-9]"))
    client.execute_command("KEYSPACE", "FEED", "order:", "TO", "<img src=y>", "STOP")
    expect(page.locator("#feeding")).to_be_hidden()
    page.close()


def running_nodes_are_not_red():
    page = open_page(2)
    expect_colours(page, "#nodes .dot", "backgroundColor", ["green"] * 3)
    for selector, style in [("#map circle", "fill"), ("#nodes span", "color"), ("#slots div", "backgroundColor")]:
        true("red" not in colours(page, selector, style), f"{selector} is red")
    page.locator("#part-n3").click()
    expect(page.locator("#banner")).to_contain_text("This node may be the one that is cut off")
    expect_colours(page, "#nodes .dot", "backgroundColor", ["other", "other", "green"])
    effect = page.locator("#banner details div", has_text="n3 cannot serve the default keyspace")
    expect(effect).to_be_attached()
    expect(effect).to_be_hidden()
    page.locator("#banner summary", has_text="node n3 cannot reach n1, n2").click()
    before = page.inner_text("#banner")
    until(lambda: page.inner_text("#banner") != before, "the next update")
    expect(effect).to_be_visible()
    page.locator("#heal").click()
    expect(page.locator("#banner")).to_have_text("All nodes are reachable.")
    page.close()


def faults_that_the_page_did_not_inject_show():
    page, third = open_page(0), redis.Redis(*NODES[2], socket_timeout=30)
    banner, overview = page.locator("#banner"), page.locator("#overview")
    third.execute_command("CONSORT", "FAULT", "CUT", "n1", "n2")
    expect_colours(page, "#map line:not(.hit)", "stroke", ["green", "red", "red"])
    expect(banner).to_contain_text("node n2 cannot reach n3")
    page.locator("#heal").click()
    expect(banner).to_have_text("All nodes are reachable.")

    third.execute_command("CONSORT", "FAULT", "DISK", "HANG")
    expect(page.locator("#resources tr", has_text="n3")).to_contain_text("unfit (disk-stalled)")
    expect(overview).to_contain_text(re.compile(r"2 of 3\s*nodes working\s*0 of 1"))
    third.execute_command("CONSORT", "FAULT", "HEAL")
    expect(banner).to_have_text("All nodes are reachable.")

    limit = client.config_get("maxmemory")["maxmemory"]
    client.config_set("maxmemory", 1, "LOCAL")
    until(lambda: not writes("a") and "writes fail with OOM" in page.inner_text("#keyspaces"), "the refusals to show")
    expect(banner).to_contain_text("node n1: memory is full")
    expect(page.locator("#resources .bad").first).to_contain_text("of 1 B")
    client.config_set("maxmemory", limit, "LOCAL")
    expect(banner).to_have_text("All nodes are reachable.")
    page.close()


def a_dead_node_is_not_green_and_its_lag_grows():
    page, victim = open_page(0), open_page(1)
    page.locator("#kill-n2").click()
    expect_colours(page, "#nodes .dot", "backgroundColor", ["green", "red", "green"])
    expect_colours(page, "#map line:not(.hit)", "stroke", ["other", "green", "other"])
    expect(victim.locator("#banner")).to_contain_text("This node is not responding")
    same(set(colours(victim, "#nodes .dot", "backgroundColor") + colours(victim, "#keyspaces *", "color")), {"other"})
    until(lambda: writes("cart:b"), "a write that n2 lacks")
    page.locator("#legend button", has_text="cart:").click()
    expect(page.locator("#lag_seconds text.y").last).to_have_text(re.compile(r"^([3-9]|\d\d) s$"))
    expect(page.locator("#nodes")).to_contain_text(re.compile(r"\d entr"))
    for width in [900, 1100]:
        page.set_viewport_size({"width": width, "height": 1400})
        for table in page.locator(".scroll").all():
            same(table.evaluate("e => e.scrollWidth - e.clientWidth"), 0, f"{table.inner_text()} at {width} px")
    page.locator("#start-n2").click()
    expect(victim.locator("#events")).to_contain_text("the previous run recorded no stop")
    expect(victim.locator("#events")).to_contain_text("n3 cannot be reached from here")
    expect_colours(page, "#map line:not(.hit)", "stroke", ["green"] * 3)
    expect_colours(victim, "#nodes .dot", "backgroundColor", ["green"] * 3)
    same(errors, [])


with sync_playwright() as playwright:
    browser = playwright.chromium.launch(executable_path=shutil.which(os.environ["CLIENT_TEST_BROWSER"]))
    run(
        history_needs_the_password,
        charts_show_what_happened_before_the_page_was_opened,
        feeds_are_listed,
        running_nodes_are_not_red,
        faults_that_the_page_did_not_inject_show,
        a_dead_node_is_not_green_and_its_lag_grows,
    )
