"""Run the benchmarks, then update the figures in the manual and the README.

Each section is saved to docs/performance.json when it finishes. A section that fails keeps its earlier results,
and the others still run. Use an idle machine. The "diagnosis" and "machines" sections are copied there from
`make diagnosis`. "public_reports" is the sum of the scores of blind trials, which no command repeats.
"""

from __future__ import annotations

import argparse
import compileall
import contextlib
import json
import os
import platform
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.figures import (
    OURS,
    Row,
    draw_chart,
    format_comparisons,
    format_grid,
    format_markdown,
    format_table,
    format_value,
)
from benchmarks.shared import ROOT, ROWS_VARIABLE

RESULTS = "docs/performance.json"
CHART = "docs/performance.svg"
PAGES = ("README.md", "docs/performance.md", "benchmarks/README.md")
USUAL_MACHINE = "2 cores of Intel Xeon, Python 3.11.7"
"""Each page names this machine once. Only the tables from another machine name theirs."""
FAULTS = {"crash": "Crash", "hang": "Hang", "preemption": "Preemption", "lost node": "Power failure"}
"""The rows of the section "goodput" that go to docs/performance.md, with their labels there."""
SENTENCES = ("cost", "public_reports")
"""The blocks that are part of a list or a paragraph, which a blank line would end."""


@dataclass(frozen=True)
class Section:
    command: str
    baseline: str = ""
    """The column heading for rows that do not name their baseline."""
    omit: str = ""
    """A pattern for the rows that are saved but not shown."""
    format_rows: Callable[[Sequence[Row]], str] = format_table


def create_scale_section(hosts: int, scenarios: str, omit: str = "") -> Section:
    return Section(f"scale --hosts {hosts} --cpu-limit 300 --scenarios {scenarios}", omit=omit, format_rows=format_grid)


SECTIONS = {
    "goodput": Section("goodput", omit=f"^({'|'.join(FAULTS)}),|^(detection|restart|recomputation), cold"),
    "spares": Section("goodput --spares --launchers warm torchrun --gap 30", omit=", cold|^(detec|restart|recomp)"),
    "promotion": Section("restart_spare", omit="imports"),
    "restarts": Section(
        "restart", "torchrun", "first line|Lightning: SIGKILL|(DDP|Lightning): (memory|.*cold)|restart, cold"
    ),
    "startup": Section("startup"),
    "ssh": Section("ssh", omit=" 8 hosts|2 to 8"),
    "probe": Section("probe --secs 400"),
    "rounds": Section("rounds", "no agent", "…|Ready"),
    "joins": Section("join", omit="^[128],[06]00 (hosts:|agents)|steady:|SIGTERM|stalled|start|CPU"),
    "scale": create_scale_section(2048, "killed timeout rack-errors+resume+poll outage"),
    "faults": create_scale_section(
        2048,
        "raise all-raise hang rack rack-errors final killed+resume+poll timeout+resume+poll killed+tcp",
        omit="^all ranks|peers wait|no restart left|killed, `--resume",
    ),
    "polling": create_scale_section(1536, "killed+nccl+store"),
    "largest": create_scale_section(12500, "killed"),
    "agents": Section(
        "agent --agents 16 --peers 4",
        "no agent",
        "…|at hello|memory|8 ranks|4 agents",
        partial(format_comparisons, omitted_baseline="bare Twisted"),
    ),
    "flodl": Section("flodl", "flodl's launcher"),
    "forwarding": Section("forward", omit="^(one download|eight uploads|64 KiB|join)|clients: CPU"),
    "store": Section("store", "TCPStore", "queries$|^WAIT|64 clients|wake-up|handshakes|8 MiB|^memory at"),
    "gloo": Section("gloo", omit="elapsed"),
    "tls": Section("tls --rounds 3", "plaintext", "^the same|latency|alone"),
    "monitoring": Section("observe --rounds 1", omit="renders|per listener|per second"),
}
CHART_TITLE = "launch --warm-restart against torchrun"
BARS = (
    # Label, section, row. Every row uses the mode in the title, including the rows in which that mode costs more.
    ("Time lost to one fault of each kind", "goodput", "total, warm"),
    ("Of that, time lost to the power failure", "goodput", "lost node, warm"),
    ("Restart after an exception", "restarts", "Trainer: exception to first step, warm"),
    ("Restart after a rank is killed", "restarts", "Trainer: SIGKILL to first step, warm"),
    ("Startup of a plain DDP script", "startup", "command to first step, warm"),
    ("Memory before the first restart", "restarts", "Trainer: memory in the first round, warm"),
)


def describe_machine() -> str:
    model = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    # Leave out the trademark signs and the clock rate of "Intel(R) Xeon(R) Processor @ 2.00GHz".
    name = re.sub(r"\((R|TM)\)| (Processor|CPU)( @.*|$)", "", model[1]) if model else platform.machine()
    cores = len(os.sched_getaffinity(0))
    return f"{cores} cores of {name}, Python {platform.python_version()}"


def run_script(script: str, *args: str, timeout: float) -> list[Row]:
    """Run a benchmark and return its rows. Raise SubprocessError if it fails or times out."""
    with tempfile.NamedTemporaryFile("r") as file:
        command = [sys.executable, "-m", f"benchmarks.{script}", *args]
        environ = {**os.environ, ROWS_VARIABLE: file.name}
        with subprocess.Popen(
            command, cwd=ROOT, env=environ, stdin=subprocess.DEVNULL, start_new_session=True
        ) as process:
            try:
                process.wait(timeout)
            finally:
                # Let the script clean up, then kill anything that would disturb the next section.
                process.send_signal(signal.SIGINT)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(10)
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, script)
        return [Row(**json.loads(line)) for line in file]


def measure_section(section: Section, timeout: float) -> dict[str, Any]:
    load = round(os.getloadavg()[0], 1)
    rows: dict[str, Row] = {}
    for name, unit, samples in run_script(*section.command.split(), timeout=timeout):
        # A script reports a measurement once for each of its baselines.
        row = rows.setdefault(name, Row(name, unit, {}))
        row.samples.update({contender or section.baseline: values for contender, values in samples.items()})
    return {
        "command": f"python -m benchmarks.{section.command}",
        "machine": describe_machine(),
        "date": time.strftime("%Y-%m-%d"),
        "load_average": load,
        "rows": list(rows.values()),
    }


def load_results() -> dict[str, Any]:
    return json.loads((ROOT / RESULTS).read_text())


def save_section(name: str, result: dict[str, Any]) -> None:
    text = json.dumps(load_results() | {name: result}, ensure_ascii=False, indent=1)
    temporary = ROOT / f"{RESULTS}.part"
    # Keep each row on one line.
    temporary.write_text(re.sub(r"\n {4,}|\n {3}(?=\])", "", text) + "\n")
    temporary.replace(ROOT / RESULTS)


def format_section(result: dict[str, Any], table: str) -> str:
    """Return the table with its command, and with its machine unless that is the usual one."""
    machine = "" if result["machine"] == USUAL_MACHINE else f"\nMeasured on {result['machine']}.\n"
    return f"    {result['command']}\n\n{table}{machine}"


def format_recovery(rows: Sequence[Row]) -> str:
    """Return a table of the time lost to each fault, with a column for each launcher."""
    by_name = {row.name: row for row in rows}
    missing = Row("", "", {})
    lines = []
    for fault, label in FAULTS.items():
        warm = by_name.get(f"{fault}, warm", missing)
        cold = by_name.get(f"{fault}, cold", missing)
        lines.append([label, format_value(warm, OURS), format_value(cold, OURS), format_value(warm, "torchrun")])
    return format_markdown(["Fault", f"{OURS}, warm", f"{OURS}, cold", "torchrun"], lines)


def format_public_score(rows: Sequence[Row]) -> str:
    counts = {row.name: row.samples[OURS][0] for row in rows}
    failed = counts["right"] + counts["partly right"] + counts["wrong"]
    healthy = counts["finished"] + counts["restarted"] + counts["lost a save"]
    return (
        "flodl-tw was scored on blindly chosen public bug reports (model-labelled). "
        f"Of {failed} failed jobs, the diagnosis was right for {counts['right']}, partly right for "
        f"{counts['partly right']} and wrong for {counts['wrong']}. "
        f"Of {healthy} healthy jobs that had looked stuck, {counts['finished']} finished, "
        f"{counts['restarted']} were restarted as hung, "
        f"and {counts['lost a save']} lost a save that it had left to a background process."
    )


def format_pages(results: dict[str, Any]) -> dict[Path, str]:
    """Return the chart, and the pages with their ``<!-- NAME -->`` blocks filled from the results."""
    rows = {name: [Row(*row) for row in result["rows"]] for name, result in results.items()}
    blocks = {"machine": f"Unless a table names another machine, it was measured on {USUAL_MACHINE}.\n"}
    pages = {}
    for name, result in results.items():
        if name == "public_reports":
            blocks[name] = format_public_score(rows[name])
            continue
        section = SECTIONS.get(name, Section(name))
        shown = [row for row in rows[name] if not (section.omit and re.search(section.omit, row.name))]
        blocks[name] = format_section(result, section.format_rows(shown))
    if "goodput" in results:
        blocks["recovery"] = format_section(results["goodput"], format_recovery(rows["goodput"]))
    for row in rows.get("probe", ()):
        if row.name == "time lost to monitoring":
            blocks["cost"] = (
                f"Monitoring the ranks, which is on by default, costs {row.format_median(OURS)} "
                "of a CPU-bound job's training time.\n"
            )
    bars = [(label, row) for label, key, name in BARS for row in rows.get(key, ()) if row.name == name]
    if bars:
        pages[ROOT / CHART] = draw_chart(CHART_TITLE, bars, "torchrun")
        blocks["chart"] = f"[![Benchmark results relative to each baseline]({CHART})](docs/performance.md)\n"

    def fill(match: re.Match[str]) -> str:
        if match[1] not in blocks:
            return match[0]
        text = blocks[match[1]].strip() if match[1] in SENTENCES else f"\n\n{blocks[match[1]]}\n"
        return f"<!-- {match[1]} -->{text}<!-- end -->"

    for page in (ROOT / name for name in PAGES):
        pages[page] = re.sub(r"<!-- (\w+) -->.*?<!-- end -->", fill, page.read_text(), flags=re.DOTALL)
    return pages


def write_pages() -> None:
    results = load_results()
    for path, text in format_pages(results).items():
        path.write_text(text)
    for _, section, name in BARS:
        if not any(row[0] == name for row in results.get(section, {}).get("rows", ())):
            print(f"The chart lacks {name!r}: measure {section}.", flush=True)


def parse_options(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.report", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("sections", nargs="*", default=list(SECTIONS), help=f"default: {' '.join(SECTIONS)}")
    parser.add_argument("--render", action="store_true", help="only regenerate the pages from the saved results")
    parser.add_argument("--timeout", type=float, default=1800, help="maximum seconds per section")
    options = parser.parse_args(argv)
    for name in () if options.render else options.sections:
        if name not in SECTIONS:
            parser.error(f"there is no section {name!r}: choose from {', '.join(SECTIONS)}")
    return options


def main(argv: list[str]) -> None:
    options = parse_options(argv)
    if options.render:
        write_pages()
        return
    compileall.compile_dir(ROOT / "flodl_tw", quiet=1)
    failed = []
    for name in options.sections:
        print(f"\n## {name} ({time.strftime('%X')})\n", flush=True)
        try:
            save_section(name, measure_section(SECTIONS[name], options.timeout))
        except subprocess.SubprocessError as error:
            print(f"{name} failed: {error}", flush=True)
            failed.append(name)
        write_pages()
    if failed:
        raise SystemExit(f"these sections failed and kept their earlier results: {' '.join(failed)}")


if __name__ == "__main__":
    main(sys.argv[1:])
