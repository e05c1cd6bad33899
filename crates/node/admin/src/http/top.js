// Fills the dashboard's tables of latency and of the busiest keys, slots, clients and users from /api/top.
/* global document, location */

/** @typedef {Record<string, any>} Row */

const PARTS = ["waiting", "executing", "disk", "replication", "locks"];
const LABELS = new Map([["(default)", "(all other keys)"], ["(none)", "(no keys)"], ["(other)", "(further keyspaces)"]]);

/** @param {string} tag @param {(string | Node)[]} children */
function make(tag, ...children) {
  const made = document.createElement(tag);
  made.append(...children);
  return made;
}

/** @param {number} us */
const milliseconds = us => `${(us / 1000).toFixed(us < 10_000 ? 2 : 0)} ms`;
/** @param {Row} row */
const keyspace = row => LABELS.get(row.keyspace) ?? row.keyspace;
/** @param {Row} row */
const rates = ({ commands_per_second: commands, bytes_per_second: bytes, executing_us_per_second: us }) =>
  [commands.toLocaleString(), bytes < 1e6 ? `${(bytes / 1e3).toFixed(1)} kB/s` : `${(bytes / 1e6).toFixed(1)} MB/s`, `${milliseconds(us)}/s`];

/** @type {Record<string, (row: Row) => (string | Node)[]>} */
const CELLS = {
  latency: row => [
    keyspace(row), `${row.class}s`, row.commands_per_second.toLocaleString(), milliseconds(row.mean_us),
    make("b", `${row.largest} on ${row.node}`),
    ...PARTS.map(part => make(part === row.largest ? "b" : "span", milliseconds(row[`${part}_us`]))),
  ],
  keys: row => [`${keyspace(row)} in slot ${row.slot}`, ...rates(row)],
  slots: row => [String(row.slot), ...rates(row)],
  clients: row => [`${row.name} ${row.address} on ${row.node}`, ...rates(row)],
  users: row => [row.user, ...rates(row)],
};

async function refreshTop() {
  // A relative address fails if the page's own address holds the admin password.
  const report = await fetch(`${location.origin}/api/top`, { cache: "no-store", signal: AbortSignal.timeout(5000) })
    .then(reply => reply.json()).catch(() => null);
  setTimeout(refreshTop, 1000);
  if (!report) return;
  for (const [list, cellsOf] of Object.entries(CELLS)) {
    /** @type {(string | Node)[][]} */
    const rows = report[list].length ? report[list].map(cellsOf) : [["no commands"]];
    document.getElementById(`top-${list}`)?.replaceChildren(...rows.map(cells => make("tr", ...cells.map(cell => make("td", cell)))));
  }
  const missing = report.missing_nodes.join(", ");
  document.getElementById("top-missing")?.replaceChildren(missing && `without ${missing}`);
}

refreshTop();
