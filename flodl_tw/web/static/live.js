// Follows the controller's event stream and reloads run.json after events.

import { addKey } from "./token.js";

const IDLE_TIMEOUT_MS = 40_000; // The controller sends a line every 15 s.
const LOAD_TIMEOUT_MS = 15_000;
const RETRY_MS = 1_000;
const STREAM_RETRY_MS = 30_000;
const POLL_MS = 5_000; // Store waits and round-trip times change without events.
const COOLDOWN_FACTOR = 8; // Pause between reloads, as a multiple of the render time.
const LOOK_BACK = 50; // Number of past events to show when the page opens.

/**
 * Call `show` with each document, and `onEvent` with each event. Call `onConnection` with a status (null if disconnected),
 * and with whether the page's key was refused.
 */
export function follow({ show, onEvent, onConnection }) {
  let tag = "";
  let isStale = false;
  let busy = false;
  let seq = null;
  let isReachable = true;
  let isRefused = false;
  let isStreaming = false;
  let finalAt = -1;

  function reportConnection() {
    onConnection(!isReachable ? null : isStreaming ? "live" : `every ${POLL_MS / 1000} s`, isRefused);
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
    isReachable = Boolean(run) || response?.status === 304;
    isRefused = response?.status === 403;
    reportConnection();
    if (!run || requestedAt <= finalAt) return 0;
    tag = response.headers.get("ETag") ?? "";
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

  async function listen() {
    const aborter = new AbortController();
    let watchdog = 0;
    const resetWatchdog = () => {
      clearTimeout(watchdog);
      watchdog = setTimeout(() => aborter.abort(), IDLE_TIMEOUT_MS);
    };
    resetWatchdog();
    try {
      // jupyter-server-proxy buffers the response unless Accept has exactly this value.
      const headers = { Accept: "text/event-stream" };
      const url = addKey(`events?since=${seq}&final=1`);
      const response = await fetch(url, { headers, signal: aborter.signal, cache: "no-store" });
      if (!response.ok) {
        clearTimeout(watchdog);
        await sleep(STREAM_RETRY_MS);
        return;
      }
      isStreaming = true;
      refresh();
      for await (const event of parseEvents(response.body, resetWatchdog)) {
        if (event.name === "final") {
          finalAt = performance.now();
          show(event.data);
          continue;
        }
        if (event.id) seq = event.id;
        onEvent(event);
        refresh();
      }
    } catch {
      // The connection failed or closed; the caller retries.
    }
    clearTimeout(watchdog);
    isStreaming = false;
  }

  async function connectForever() {
    for (;;) {
      await load();
      if (isReachable) await listen();
      await sleep(RETRY_MS);
    }
  }

  setInterval(() => document.hidden || refresh(), POLL_MS);
  connectForever();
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
