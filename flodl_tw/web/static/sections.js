// Dashboard sections, each updated only when its data changes.

import { selectHost } from "./hosts.js";
import { counted, createLines, createSvg, duration, formatCountdown, formatSecs, nameStatus, pluralize, updateSection, create, protectOptions, setSentence, hasEnded, hasSignature, table } from "./elements.js";
import { patch } from "./patch.js";

/** Show the headline, advancing its countdown by the document's `age` in seconds. */
export function showHeadline(run, age) {
  const countdown = run.failure || run.report.stop ? null : run.window.countdown;
  setSentence(document.getElementById("headline"), countdown ? formatCountdown(countdown, age) : run.headline);
  patch(document.getElementById("details"), createLines(run.details));
  setSentence(document.getElementById("hint"), run.troubles.find((item) => item.is_headline)?.todo ?? "");
}

/** Show the result of the run that preceded this one on the same controller. */
export function showLastRun(run) {
  const last = run.last_run;
  // While the window is open, a diagnostic has the cause of the run that has just ended.
  const isExplained = run.window.open && run.previous.at(-1)?.run_id === last?.run_id;
  updateSection("previous", [last, isExplained], () => {
    if (!last) return [];
    const [headline, ...details] = isExplained ? [] : last.lines;
    const result = nameStatus(run, last.result);
    // The cause of an abort begins with that word.
    const text = headline && last.result === "aborted" ? headline : [result, headline].filter(Boolean).join(": ");
    const title = create("span", { className: `key ${last.result}` }, `Previous run ${last.run_id} ${text}`);
    if (!details.length) return [title];
    return [create("details", { key: last.run_id }, create("summary", {}, title), create("div", { className: "lines" }, ...createLines(details)))];
  });
}

export function showJoinCommands(run) {
  updateSection("join", run.join_commands, (commands) => commands.map((command) => create("p", {}, create("code", {}, command), create("button", { onclick: copyCommand }, "Copy"))));
}

function copyCommand({ target }) {
  // The Clipboard API requires HTTPS. If copying fails, the text stays selected.
  getSelection().selectAllChildren(target.previousSibling);
  target.textContent = document.execCommand("copy") ? "Copied" : "Press Ctrl-C";
}

export function showDiagnostics(run) {
  const known = (host) => run.members.some((member) => member.host === host);
  const items = run.troubles.filter((item) => !item.is_headline).map((item) => ({ ...item, who: item.who.map((host) => [host, known(host)]) }));
  updateSection("troubles", items, () => {
    if (!items.length) return [];
    const element = table(["Host", "Problem", "What to do"], items.map(({ who, more, what, details, todo }) => [hosts(who, more), [what, ...createLines(details)], protectOptions(todo)]));
    element.classList.toggle("hostless", items.every(({ who }) => !who.length));
    items.forEach(({ harmless }, index) => (element.tBodies[0].rows[index].className = harmless ? "harmless" : ""));
    return [element];
  });
}

function hosts(who, more) {
  const names = who.map(([host, known]) => create(known ? "button" : "span", { key: host, className: "host", onclick: () => known && selectHost(host) }, host));
  return [...names, ...(more ? [`and ${more} more`] : [])];
}

export function showStats(run, age) {
  const { window, report } = run;
  const count = (value, noun, suffix = "") => [pluralize(noun, value) + suffix, value.toLocaleString("en")];
  const isJoining = window.open && run.display_status !== "stopping";
  const figures = [count(run.joined_ranks, "rank", isJoining ? " joined" : ""), count(run.joined_hosts, "host")];
  if (isJoining || !report.rounds.length) figures.push(["quorum", window.quorum.toLocaleString("en")]);
  if (isJoining) {
    if (window.target !== null) figures.push(["target", window.target.toLocaleString("en")]);
    const canFail = !window.idle && window.cap_secs_left !== null;
    if (canFail) figures.push(["until the maximum join timeout", duration(Math.max(0, window.cap_secs_left - age))]);
    figures.push(["join window", formatCountdown(window.closing, age), "sentence"]);
  } else {
    figures.push(["elapsed", formatSecs(report.secs + age)]);
    if (run.exited_ranks && !hasEnded(run)) figures.push(count(run.exited_ranks, "rank", " exited"));
    if (run.round) figures.push(count(run.round, "restart"));
    if (run.restarts_left !== 0 || run.restarts) figures.push(run.restarts_left === null ? ["restarts left", "no limit"] : count(run.restarts_left, "restart", " left"));
  }
  // Only a monitored job has pauses.
  const hasPauses = report.longest_pause_secs > 0 || (run.progress?.monitored && report.totals.progressing > 0);
  if (hasPauses) figures.push(["longest pause in training", formatSecs(report.longest_pause_secs)]);
  if (typeof run.failover?.resumable === "boolean") figures.push(["resumable", run.failover.resumable ? "yes" : "no"]);
  if (run.coordinator) figures.push(["coordinator", run.coordinator.state]);
  updateSection("figures", figures, () => figures.map(([name, value, className = ""]) => create("div", { className }, create("dt", {}, name), create("dd", {}, String(value)))));
}

const [WIDTH, HEIGHT, MARGIN] = [400, 120, 0.05];

/** Plot joined ranks against the quorum and target, from the first join to the last change. */
export function showCurve(run) {
  const { curve, window } = run;
  updateSection("window", [curve, window.quorum, window.target, window.open], () => {
    const [first, last] = [curve[1]?.[0], curve.at(-1)[0]];
    if (!(last > first) || (run.job_id && !window.open) || run.report.stop) return [];
    const maxRanks = 1.2 * Math.max(window.quorum, window.target ?? 0, ...curve.map(([, ranks]) => ranks));
    const x = (secs) => (WIDTH * (MARGIN + ((1 - 2 * MARGIN) * (secs - first)) / (last - first))).toFixed(1);
    const y = (ranks) => (HEIGHT - (HEIGHT * ranks) / maxRanks).toFixed(1);
    const line = curve.slice(1).map(([at, ranks]) => `H${x(at)}V${y(ranks)}`).join("");
    const drawing = createSvg(
      "svg",
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      createSvg("path", { class: "area", d: `M0 ${HEIGHT}${line}H${WIDTH}V${HEIGHT}Z` }),
      createSvg("path", { class: "line", d: `M0 ${HEIGHT}${line}H${WIDTH}` }),
    );
    const plot = create("div", { className: "plot" }, drawing);
    const goals = window.target === window.quorum ? [["quorum and target", window.quorum]] : [["quorum", window.quorum], ["target", window.target]];
    for (const [name, ranks] of goals.filter(([, wanted]) => wanted !== null)) {
      const goal = create("div", { className: "goal" }, create("span", {}, `${name} ${ranks.toLocaleString("en")}`));
      // The curve rises from the left, where it would cross the label of a low goal.
      goal.classList.toggle("low", 2 * ranks < curve.at(-1)[1]);
      goal.style.top = `${(100 * y(ranks)) / HEIGHT}%`;
      plot.append(goal);
    }
    const labels = ["first join", last - first < 0.1 ? "moments later" : `${formatSecs(last - first)} later`];
    return [plot, create("p", { className: "axis" }, ...labels.map((label) => create("span", {}, label)))];
  });
}

const MAX_GROUPS = 12;
const CONSTRAINTS = {
  "protocol version": ["Protocol", "protocol", "version-mismatch"],
  "GPU vendor": ["Vendor", "vendor", "vendor-mismatch"],
  "NCCL version": ["NCCL", "nccl", "nccl-mismatch"],
  "dataset signature": ["Dataset", "dataset_sig", "dataset-mismatch"],
  "model signature": ["Model", "model_sig", "model-mismatch"],
  "run id": ["Published run", "run_id", "run-mismatch"],
};

/** Group hosts with equal values. Highlight differences from the largest group and put those columns first. */
export function showConstraints(run) {
  const declared = run.facts.filter(({ fact, stated }) => fact in CONSTRAINTS && stated).map(({ fact }) => [fact, ...CONSTRAINTS[fact]]);
  const refusals = run.refusals.filter(({ is_current: isCurrent }) => isCurrent);
  const isFlodl = run.members.some(hasSignature);
  // A PyTorch job's other values are placeholders, which matter only if they caused a refusal.
  const columns = declared.filter(([, , key, code]) => isFlodl || ["vendor", "nccl"].includes(key) || refusals.some((item) => item.code === code));
  const groups = new Map();
  for (const member of run.members) {
    const values = columns.map(([, , key]) => member[key]);
    const name = values.join("\n");
    if (!groups.has(name)) groups.set(name, { hosts: [], values });
    groups.get(name).hosts.push(member.host);
  }
  const rows = [...groups.values()].sort((a, b) => b.hosts.length - a.hosts.length);
  const usual = rows[0]?.values ?? [];
  for (const { host, code, value } of refusals) {
    const values = columns.map(([, , , mismatch]) => (mismatch === code ? value : undefined));
    if (values.some(Boolean)) rows.push({ hosts: [host], refused: true, values });
  }
  const differs = (value, column) => value !== undefined && value !== null && value !== usual[column];
  const order = columns.map((_, column) => column).sort((a, b) => hasMismatch(b) - hasMismatch(a));
  function hasMismatch(column) {
    return rows.some(({ values }) => differs(values[column], column));
  }
  const items = rows.slice(0, MAX_GROUPS).map(({ hosts, refused, values }) => [
    hosts.length === 1 ? hosts[0] : counted(hosts.length, "host"),
    Boolean(refused),
    order.map((column) => [values[column], differs(values[column], column)]),
  ]);
  updateSection("facts", [order, items, rows.length], () => {
    if (!rows.length || !columns.length) return [];
    const cells = items.map(([who, refused, values]) => [[who, refused ? create("small", {}, " refused") : ""], ...values.map(entry)]);
    const more = rows.length - items.length;
    return [table(["", ...order.map((column) => columns[column][1])], cells), ...(more ? [create("p", {}, `And ${more} more.`)] : [])];
  });
}

function entry([value, differs]) {
  if (value === undefined) return "";
  if (value === null) return create("span", { className: "none" }, "not reported");
  return differs ? create("strong", { className: "odd" }, `≠ ${value}`) : String(value);
}

export function showStore(run) {
  updateSection("store", hasEnded(run) ? null : run.store, (store) => {
    if (!store?.connected && !store?.keys) return [];
    const summary = `${store.workers} of ${counted(store.world_size, "rank")} connected; ${counted(store.keys, "key")}, ${counted(store.bytes, "byte")}`;
    const waits = store.waiting.map(({ key, clients, seconds }) => [create("code", {}, key), clients, `${seconds} s`]);
    return [create("p", {}, summary), ...(waits.length ? [table(["Awaited key", "Clients", "Wait time"], waits)] : [])];
  });
}

export function showConnections(run) {
  const { open, pending, ended, strangers, strangers_from: sources } = run.connections;
  const channels = Object.entries(run.channels).map(([channel, { open: now }]) => [channel, now]);
  updateSection("connections", [open, pending, ended, strangers, sources, channels], () => {
    const list = (counts) => counts.map(([what, count]) => `${what} ${count.toLocaleString("en")}`).join(", ");
    const lines = [
      `${open.toLocaleString("en")} open${pending ? `, ${pending} awaiting a handshake` : ""}${channels.length ? `: ${list(channels)}` : ""}.`,
      Object.keys(ended).length && `Dropped since startup: ${list(Object.entries(ended))}.`,
      Object.keys(strangers).length && `Unsupported protocols (closed): ${list(Object.entries(strangers))}; recently from ${sources.join(", ")}.`,
    ];
    return lines.filter(Boolean).map((line) => create("p", {}, line));
  });
}
