// The event list, newest first. Routine events are hidden until the user asks for them.

import { counted, create, duration, nameStatus, updateSection } from "./elements.js";

const MAX_EVENTS = 100;
// The page shows causes elsewhere, so these events are collapsed to a summary.
const SUMMARIES = {
  "progress-stalled": ({ secs }) => `no progress for ${duration(secs)}`,
  "straggler-found": ({ rank, host }) => `rank ${rank} on ${host} is a straggler`,
  "rank-exited": ({ rank, host, error }) => error && `rank ${rank} on ${host} exited with an error`,
  "round-over": ({ round }) => `round ${round} ended`,
  "cause-revised": ({ round }) => `the cause of round ${round} was revised`,
  "host-fault-found": ({ hosts }) => `${hosts.length > 1 ? counted(hosts.length, "host") : hosts[0]} reported a problem`,
  "host-quarantined": ({ host }) => `${host} is quarantined`,
  "run-ended": ({ why, lost }) => why && lost && "the run has failed",
};
const ROUTINE = ["window-opened", "host-joined", "host-ready", "world-forms", "world-trains", "ranks-moved", "rank-exited", "coordinator-changed"];
let events = [];
let count = 0;

export function addEvent({ name, data }) {
  const isGap = name === "gap" || name === "dropped";
  const event = isGap ? { text: "Some events are missing here.", level: "warn", time: Date.now() / 1000 } : data;
  events = [{ ...event, key: ++count }, ...events.slice(0, MAX_EVENTS - 1)];
}

export function showEvents(run) {
  // An event calls every end but a success a failure. Only the run knows that its user stopped it.
  const results = [[run.run_id, run.display_status], [run.last_run?.run_id, run.last_run?.result]];
  for (const event of events.filter(({ event: name }) => name === "run-ended")) {
    const [, result] = results.find(([id]) => id === event.run_id) ?? [];
    if (["aborted", "interrupted"].includes(result)) event.stop = nameStatus(run, result);
  }
  // The end of the current run waits for the document that has its result.
  const shown = events.filter(({ event, run_id: id, seq }) => event !== "run-ended" || id !== run.run_id || seq <= run.seq);
  updateSection("events", shown.map(({ key, stop }) => [key, stop]), () => shown.map(createLine));
}

function createLine(event) {
  const { key, level, stop, text } = event;
  const at = new Date(event.time * 1000);
  const when = create("time", { dateTime: at.toISOString() }, at.toLocaleTimeString("en-GB"));
  if (stop) return create("li", { key, className: "warn" }, when, create("span", {}, `the run was ${stop}`));

  const className = level === "info" && ROUTINE.includes(event.event) ? "info routine" : level;
  const summary = SUMMARIES[event.event]?.(event);
  const body = summary ? create("details", {}, create("summary", {}, summary), text) : create("span", {}, text);
  return create("li", { key, className }, when, body);
}
