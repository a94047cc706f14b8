// Follows the controller's event stream and reloads run.json after events.

const IDLE_TIMEOUT_MS = 40_000; // The controller sends a line every 15 s.
const RETRY_MS = 1_000;
const STREAM_LIMIT_RETRY_MS = 30_000;
const POLL_MS = 5_000; // Store waits and round-trip times change without events.
const COOLDOWN_FACTOR = 8; // Pause between reloads, as a multiple of the render time.
const LOOK_BACK = 50; // Number of past events to show when the page opens.

/** Call `show` with each document, `onEvent` with each event, and `onConnection` with a status (null if disconnected). */
export function follow({ show, onEvent, onConnection }) {
  let tag = "";
  let isStale = false;
  let busy = false;
  let seq = null;

  /** Load and show run.json. Return the time taken, excluding the wait for the controller. */
  async function load() {
    const response = await fetch("run.json", { headers: tag ? { "If-None-Match": tag } : {} }).catch(() => null);
    const started = performance.now();
    const run = response?.ok ? await response.json().catch(() => null) : null;
    if (!run) return 0;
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
      const response = await fetch(`events?since=${seq}`, { signal: aborter.signal, cache: "no-store" });
      if (!response.ok) {
        clearTimeout(watchdog);
        onConnection(`every ${POLL_MS / 1000} s`);
        await sleep(STREAM_LIMIT_RETRY_MS);
        return;
      }
      onConnection("live");
      refresh();
      for await (const event of parseEvents(response.body, resetWatchdog)) {
        if (event.id) seq = event.id;
        onEvent(event);
        refresh();
      }
    } catch {
      // The connection failed or closed; the caller retries.
    }
    clearTimeout(watchdog);
    onConnection(null);
  }

  async function connectForever() {
    for (;;) {
      if (seq === null) await load();
      if (seq !== null) await listen();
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
