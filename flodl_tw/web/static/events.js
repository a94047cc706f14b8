// The event list, newest first. Routine events are hidden until the user asks for them.

import { counted, create, duration } from "./elements.js";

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
  "run-ended": ({ why, lost, is_interrupted }) => why && lost && !is_interrupted && (isAborted ? "the run was aborted" : "the run has failed"),
};
const ROUTINE = ["window-opened", "host-joined", "host-ready", "world-forms", "world-trains", "ranks-moved", "rank-exited", "coordinator-changed"];
const toggle = create("label", {}, create("input", { type: "checkbox" }), " Show routine events");
const body = document.querySelector("#events .body");
const list = create("ol", { tabIndex: 0, ariaLabel: "Events, newest first" });
let waiting = [];
let isAborted = false;

/** Queue an event for the next animation frame. */
export function showEvent({ name, data }) {
  if (name === "operator-acted" && data.action === "abort") isAborted = true;
  if (!waiting.length) requestAnimationFrame(write);
  waiting.push(name === "gap" || name === "dropped" ? { text: "Some events are missing here." } : data);
}

function write() {
  const lines = waiting.slice(-MAX_EVENTS).reverse().map((event) => {
    const { time, text } = event;
    const level = (isAborted || event.is_interrupted) && event.event === "run-ended" ? "warn" : (event.level ?? "warn");
    const className = level === "info" && ROUTINE.includes(event.event) ? "info routine" : level;
    const summary = SUMMARIES[event.event]?.(event);
    const at = time ? new Date(time * 1000) : new Date();
    const when = create("time", { dateTime: at.toISOString() }, at.toLocaleTimeString("en-GB"));
    return create("li", { className }, when, summary ? create("details", {}, create("summary", {}, summary), text) : create("span", {}, text));
  });
  waiting = [];
  list.prepend(...lines);
  while (list.childElementCount > MAX_EVENTS) list.lastElementChild.remove();
  if (!list.isConnected) {
    body.replaceChildren(list, toggle);
    document.getElementById("events").hidden = false;
  }
}
