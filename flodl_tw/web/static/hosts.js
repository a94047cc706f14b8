// The host grid: one cell per host, styled by state, and details of the selected host.

import { duration, create, sanitize, formatRanges, hasSignature, nameStatus, pluralize } from "./elements.js";
import { patch } from "./patch.js";

const MAX_LABELLED_HOSTS = 48;
const MAX_NAME_CHARS = 48;
const LEGEND_ORDER = ["failed", "lost", "silent", "suspected", "quarantined", "missing", "away", "stalled", "getting-ready", "in", "starting", "restarting", "paused", "training", "finished", "stopping", "stopped", "aborted", "spare"];
const grid = document.getElementById("grid");
const legend = document.getElementById("legend");
const detail = create("dl", { id: "detail", hidden: true });
const isWide = matchMedia("(min-width: 64rem)");
const cells = [];
let run = null;
let members = [];
export let selected = null; // A name, because indexes shift when hosts leave.
let current = 0; // The cell that the Tab key reaches.

export function showHosts(latest) {
  run = latest;
  const joined = new Set(run.members.map(({ host }) => host));
  const missing = run.window.missing_hosts.filter((host) => !joined.has(host));
  members = [...run.members, ...missing.map((host) => ({ host, status: "missing", ranks: [] }))];
  document.getElementById("hosts").hidden = !members.length;
  grid.className = members.length <= MAX_LABELLED_HOSTS ? "roomy" : "";
  grid.style.setProperty("--name-chars", Math.min(MAX_NAME_CHARS, Math.max(0, ...members.map(({ host }) => host.length))));
  showLegend(run.more_members);
  const fresh = members.slice(cells.length).map(newCell);
  grid.append(...fresh);
  for (const cell of cells.splice(members.length)) cell.remove();
  members.forEach(paint);
  current = Math.max(0, Math.min(current, members.length - 1));
  if (cells[current]) cells[current].tabIndex = 0;
  showDetail();
}

function showLegend(more) {
  const counts = new Map();
  for (const { status } of members) counts.set(status, (counts.get(status) ?? 0) + 1);
  const statuses = [...counts.keys()].sort((a, b) => LEGEND_ORDER.indexOf(a) - LEGEND_ORDER.indexOf(b));
  const entry = (status) => create("span", { className: `key ${status}` }, `${counts.get(status).toLocaleString("en")} ${nameStatus(run, status)}`);
  patch(legend, [...statuses.map(entry), new Text(more ? `and ${more.toLocaleString("en")} more, in state.json` : "")]);
}

function newCell() {
  const cell = create("div", { role: "option", tabIndex: -1 });
  cell.signature = "";
  cells.push(cell);
  return cell;
}

function isInWorld({ state, ranks }) {
  return ranks.length > 0 && state !== "spare";
}

/** Update a host's cell only if it changed. */
function paint({ host, state, status, ranks }, index) {
  const name = nameStatus(run, status);
  const cell = cells[index];
  const label = isInWorld({ state, ranks }) ? `${pluralize("rank", ranks.length)} ${formatRanges(ranks)}` : "";
  const signature = `${status} ${label} ${host === selected} ${grid.className} ${host}`;
  if (cell.signature === signature) return;
  cell.signature = signature;
  cell.className = status;
  cell.ariaSelected = host === selected;
  cell.title = cell.ariaLabel = sanitize([host, label, name].filter(Boolean).join(", "));
  patch(cell, grid.className ? [create("b", {}, host), create("small", {}, label || name)] : []);
}

/** Open a host's details, or close them if `host` is null. */
export function selectHost(host) {
  selected = host;
  const index = members.findIndex((member) => member.host === host);
  if (index >= 0) move(index);
  members.forEach(paint);
  showDetail();
}

function move(index) {
  cells[current].tabIndex = -1;
  current = index;
  cells[current].tabIndex = 0;
  cells[current].focus();
}

/** Put the details beside the grid if there is room, and otherwise below it, so that they never cover a host. */
function placeDetail() {
  if (isWide.matches) document.querySelector(".columns > :last-child").prepend(detail);
  else grid.after(detail);
}

function showDetail() {
  const member = members.find(({ host }) => host === selected);
  detail.hidden = !member;
  if (!member) return;
  const fields = member.status === "missing" ? { Host: member.host, State: member.status } : listFields(member);
  const rows = Object.entries(fields).filter(([, value]) => value !== null && value !== "");
  patch(detail, rows.map(([name, value]) => create("div", {}, create("dt", {}, name), create("dd", {}, value))));
}

function listFields(member) {
  const flodlFields = {
    libtorch: member.libtorch,
    Dataset: member.dataset_sig,
    Model: member.model_sig,
    "Published run": member.run_id,
    Protocol: member.protocol,
  };
  return {
    Host: member.host,
    State: `${nameStatus(run, member.status)} (connection: ${member.link === "silent" ? "timed out" : member.link})`,
    Ranks: isInWorld(member) ? formatRanges(member.ranks) : "",
    Address: member.address,
    Devices: formatRanges(member.devices),
    GPUs: repeats(member.gpus),
    NCCL: member.nccl,
    ...(hasSignature(member) ? flodlFields : {}),
    "Joined after": duration(member.joined_at_secs),
    "Round trip": member.rtt_ms === null ? null : `${member.rtt_ms} ms`,
    Exited: exits(member),
  };
}

function exits({ exits: ended, ranks }) {
  const failed = ended.filter(({ code }) => code).map(({ rank, code, text }) => `rank ${rank} ${code < 0 ? "was" : "with"} ${text}`);
  return ended.length ? [`${ended.length} of ${ranks.length}`, ...failed].join(", ") : "";
}

function repeats(labels) {
  const counts = new Map();
  for (const label of labels) counts.set(label, (counts.get(label) ?? 0) + 1);
  return [...counts].map(([label, count]) => (count === 1 ? label : `${count} × ${label}`)).join(", ");
}

placeDetail();
isWide.onchange = placeDetail;
document.addEventListener("keydown", ({ key }) => {
  // In a dialog, the key closes only that.
  if (key === "Escape" && !document.querySelector("dialog[open]")) selectHost(null);
});
grid.onclick = ({ target }) => {
  const index = cells.indexOf(target.closest("[role=option]"));
  if (index >= 0) selectHost(members[index].host);
};
grid.onkeydown = (event) => {
  const columns = Math.max(1, cells.findIndex((cell) => cell.offsetTop > cells[0].offsetTop));
  const steps = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns, Home: -current, End: cells.length, Enter: 0, " ": 0 };
  if (!(event.key in steps)) return;
  event.preventDefault();
  selectHost(members[Math.min(members.length - 1, Math.max(0, current + steps[event.key]))].host);
};
