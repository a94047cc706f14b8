// The event list, newest first.

import { create } from "./elements.js";

const MAX_EVENTS = 100;
const body = document.querySelector("#events .body");
const list = create("ol", { tabIndex: 0, ariaLabel: "Events, newest first" });
let waiting = [];

/** Queue an event for the next animation frame. */
export function showEvent({ name, data }) {
  if (!waiting.length) requestAnimationFrame(write);
  waiting.push(name === "gap" || name === "dropped" ? { text: "Some events are missing here." } : data);
}

function write() {
  const lines = waiting.slice(-MAX_EVENTS).reverse().map(({ time, text, level }) => {
    const at = time ? new Date(time * 1000) : new Date();
    const when = create("time", { dateTime: at.toISOString() }, at.toLocaleTimeString("en-GB"));
    return create("li", { className: level ?? "warn" }, when, create("span", {}, text));
  });
  waiting = [];
  list.prepend(...lines);
  while (list.childElementCount > MAX_EVENTS) list.lastElementChild.remove();
  if (!list.isConnected) {
    body.replaceChildren(list);
    document.getElementById("events").hidden = false;
  }
}
