// The GPU table. Each request runs nvidia-smi on the hosts, so a hidden page sends none.

import { create, formatBytes, table, updateSection } from "./elements.js";
import { selected } from "./hosts.js";
import { addKey } from "./token.js";

const POLL_MS = 5_000;
let isLoading = false;
let dueAt = 0;
let query = "";
let hosts = [];

/** Reload the table if it is due or another host is selected. */
export async function pollGpus(run, isLive) {
  const wanted = run.members.some(({ host }) => host === selected) ? `?${new URLSearchParams({ host: selected })}` : "";
  if (!isLive) hosts = [];
  else if (!isLoading && !document.hidden && (wanted !== query || performance.now() >= dueAt)) {
    [isLoading, query] = [true, wanted];
    const reply = await fetch(addKey(`gpus.json${query}`)).then((response) => response.json()).catch(() => ({}));
    [isLoading, dueAt, hosts] = [false, performance.now() + POLL_MS, reply.hosts ?? []];
  }
  updateSection("gpus", [hosts, run.joined_hosts], () => {
    const rows = hosts.flatMap(({ host, gpus }) => gpus.map((gpu) => [host, ...formatGpu(gpu)]));
    if (!rows.length) return [];
    const notes = hosts.filter(({ gpus }) => !gpus.length).map(({ host, error }) => `${host}: ${error ?? "no readings"}.`);
    if (hosts.length < run.joined_hosts) notes.push("Select another host to see its GPUs.");
    return [table(["Host", "GPU", "Utilization", "Memory", "Model"], rows), create("small", {}, notes.join(" "))];
  });
}

function formatGpu({ index, name, percent, used_mib: used, total_mib: total }) {
  const memory = used === null || total === null ? "–" : `${formatBytes(used * 2 ** 20)} of ${formatBytes(total * 2 ** 20)}`;
  return [index, percent === null ? "–" : `${percent}%`, memory, name];
}
