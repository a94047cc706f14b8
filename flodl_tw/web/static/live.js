// Follows the controller's event stream and reloads run.json after events.

import { StreamShare } from "./tabs.js";
import { addKey } from "./token.js";

const IDLE_TIMEOUT_MS = 40_000; // The controller sends a line every 15 s.
const LOAD_TIMEOUT_MS = 10_000;
const RETRY_MS = 1_000;
const STREAM_RETRY_MS = 30_000;
const POLL_MS = 5_000; // Store waits and round-trip times change without events.
const COOLDOWN_FACTOR = 8; // Pause between reloads, as a multiple of the render time.
const LOOK_BACK = 50; // Number of past events to show when the page opens.

/**
 * Call `show` with each document, and `onEvent` with each event. Call `onConnection` with a status (null if disconnected),
 * and with whether the page's key was refused. A stopping controller waits briefly until the result of `onFinal` settles.
 *
 * Return a function that reloads the document.
 */
export function follow({ show, onEvent, onConnection, onFinal }) {
  let tag = "";
  let isStale = false;
  let busy = false;
  let seq = null; // The last event that the page has received.
  let latestSeq = 0;
  let isReachable = true;
  let isRefused = false;
  let isStreaming = false;
  let finalAt = -1;
  let aborter = null;
  const share = new StreamShare({ isNeeded: () => isReachable, onLost: () => aborter?.abort(), onFinal: showFinal });

  function isPaused() {
    return document.hidden && !share.isHeld;
  }

  function reportConnection() {
    const status = isPaused() ? "paused" : isStreaming && share.isHeld ? "live" : `every ${POLL_MS / 1000} s`;
    onConnection(isReachable ? status : null, isRefused);
  }

  function showFinal(run) {
    finalAt = performance.now();
    // The reads start first, because showing a large document takes a while.
    const reading = onFinal(run);
    show(run);
    return reading;
  }

  /** Load and show run.json. Return the time taken, excluding the wait for the controller. */
  async function load() {
    const requestedAt = performance.now();
    const options = { headers: tag ? { "If-None-Match": tag } : {}, signal: AbortSignal.timeout(LOAD_TIMEOUT_MS) };
    // A cached copy would have old times.
    const response = await fetch(addKey("run.json"), { ...options, cache: "no-store" }).catch(() => null);
    const started = performance.now();
    const run = response?.ok ? await response.json().catch(() => null) : null;
    // A proxy responds with an error or a login page when it cannot reach the controller.
    const wasReachable = isReachable;
    isReachable = Boolean(run) || response?.status === 304;
    if (wasReachable && !isReachable) share.release();
    else if (isReachable && !wasReachable) share.claim();
    isRefused = response?.status === 403;
    reportConnection();
    if (!run || requestedAt <= finalAt) return 0;

    tag = response.headers.get("ETag") ?? "";
    latestSeq = run.seq;
    seq ??= Math.max(0, run.seq - LOOK_BACK);
    show(run);
    return performance.now() - started;
  }

  /** Schedule a reload, coalescing and throttling requests. */
  async function refresh() {
    isStale = true;
    if (busy) return;
    busy = true;
    while (isStale) {
      isStale = false;
      const cost = await load();
      await sleep(Math.max(200, COOLDOWN_FACTOR * cost));
    }
    busy = false;
  }

  /** Read events until the stream ends. Without a share, read only those that have already occurred. */
  async function listen() {
    aborter = new AbortController();
    let watchdog = 0;
    const resetWatchdog = () => {
      clearTimeout(watchdog);
      watchdog = setTimeout(() => aborter.abort(), IDLE_TIMEOUT_MS);
    };
    resetWatchdog();

    let isDeclined = false;
    try {
      // jupyter-server-proxy buffers the response unless Accept has exactly this value.
      const headers = { Accept: "text/event-stream" };
      const url = addKey(`events?since=${seq}&final=1&linger=1`);
      const response = await fetch(url, { headers, signal: aborter.signal, cache: "no-store" });
      isDeclined = !response.ok;
      if (response.ok) await readEvents(parseEvents(response.body, resetWatchdog));
    } catch {
      // The connection failed or closed; the caller retries.
    }

    aborter.abort();
    clearTimeout(watchdog);
    isStreaming = false;
    if (isDeclined) await sleep(STREAM_RETRY_MS);
  }

  async function readEvents(events) {
    isStreaming = true;
    refresh();
    for await (const event of events) {
      if (event.name === "final") {
        share.relayFinal(event.data);
        await showFinal(event.data);
        return;
      }
      if (event.id) seq = event.id;
      onEvent(event);
      refresh();
      if (!share.isHeld && seq >= latestSeq) return;
    }
  }

  async function connectForever() {
    for (;;) {
      if (share.isHeld || seq === null) await load();
      const wantsEvents = share.isHeld || (!document.hidden && seq < latestSeq);
      if (isReachable && seq !== null && wantsEvents) await listen();
      if (!share.isHeld) reportConnection();
      await sleep(RETRY_MS);
    }
  }

  document.addEventListener("visibilitychange", () => document.hidden || refresh());
  // The browser keeps the connections of a page in its history open, and a stopping controller would wait for this one.
  addEventListener("pagehide", () => aborter?.abort());
  // A hidden tab shows the state in its title, and events do not announce every change.
  setInterval(() => isPaused() || refresh(), POLL_MS);
  connectForever();
  return refresh;
}

/** Yield server-sent events. Any data, including a heartbeat, resets the watchdog. */
async function* parseEvents(body, resetWatchdog) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    resetWatchdog();
    const blocks = (rest + value).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      const fields = Object.fromEntries(block.split("\n").map((line) => line.split(/: ?(.*)/s)));
      if (fields.event) yield { id: Number(fields.id), name: fields.event, data: JSON.parse(fields.data || "{}") };
    }
  }
}

function sleep(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
