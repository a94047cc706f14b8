#!/usr/bin/env bash
# Run `sbatch train.sbatch python train.py` from a directory shared by all nodes.
# `sbatch train.sbatch accelerate launch ...` works too, if its num_machines equals the number of nodes.
# For one GPU, also pass sbatch `--nodes=1 --gpus-per-node=1`.
# On several nodes, this needs Slurm 22.05 or later, in which `srun --overlap` shares GPUs.
# On SIGTERM, ranks should save a checkpoint and exit. The requeued job resumes from it.
# If the program uses Hugging Face's Trainer, `FLODL_TW_AUTO_RESUME=1 sbatch ...` makes it do both.
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=32
#SBATCH --mem-per-gpu=32G
#SBATCH --time=24:00:00
# Signal this script three minutes before the time limit. This must exceed --stop-grace, and be well below --time.
#SBATCH --signal=B:USR1@180
#SBATCH --requeue
# If a node fails, keep the job. The ranks restart on the remaining nodes, or else this script requeues it.
#SBATCH --no-kill
#SBATCH --open-mode=append
set -euo pipefail

# In a job array, a plain job ID can refer to every task.
job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
port=$((20000 + SLURM_JOB_ID % 10000))
token=$(mktemp -u "$PWD/.token.$SLURM_JOB_ID.XXXXXXXX")
trap 'rm -f "$token"' EXIT
rm -f "${token%.*}".*
flodl-tw token "$token" >/dev/null

# From Slurm 24.05 and before 26.05.5, a job that was preempted with GraceTime starts once more when it ends. This file
# tells that run its number and the job's exit status. Slurm reuses job IDs, so its name also depends on the command.
marker=$PWD/.preempted.$SLURM_JOB_ID.$(cksum <<<"$*" | tr -d ' ')
skip_extra_run() {
    [[ -s $marker ]] && read -r run status <"$marker" && rm "$marker" || return 0
    [[ $run == "${SLURM_RESTART_COUNT:-0}" ]] || return 0
    echo "job $job has already ended with status $status, so this run does nothing; to train, requeue it again" >&2
    exit "$status"
}
skip_extra_run

# This script dies with the first node, and under --no-kill Slurm would keep the job running without it. So the nodes
# take turns, one every 20 s, to check that the job still has that node.
watch_first_node() {
    local job=$1 first=$2 count found
    sleep $((20 * SLURM_PROCID))
    # --nodelist fetches all the cluster's nodes, so use it only once the job has lost one.
    until count=$(squeue --noheader --jobs="$job" --format=%D) && [[ $count != "$SLURM_NNODES" ]] &&
        found=$(squeue --noheader --jobs="$job" --nodelist="$first") && [[ -z $found ]] &&
        [[ $(squeue --noheader --jobs="$job" --states=running) ]] && scontrol requeue "$job"; do
        sleep $((20 * SLURM_NTASKS))
    done
}
if ((SLURM_NNODES > 1)); then
    srun --overlap --no-kill --job-name=watchdog --output=none \
        bash -c "$(declare -f watch_first_node); watch_first_node $job $SLURMD_NODENAME" 2>/dev/null &
fi

# Train with at least half of the nodes.
min_nodes=$(((SLURM_NNODES + 1) / 2))
# --auto-resume needs all of them, because it refuses another global batch size. If your program keeps that size by
# deriving its batch size from WORLD_SIZE, delete the next four lines to let it shrink.
auto_resume=${FLODL_TW_AUTO_RESUME:-}
if [[ ${auto_resume,,} =~ ^\ *(1|true|yes|y|on)\ *$ ]]; then
    min_nodes=$SLURM_NNODES
fi

# flodl-tw reads accelerate's command itself, instead of running it in each rank. That command fixes the number of nodes.
program=(--no-python "$@")
if [[ ${1:-} == accelerate && ${2:-} == launch ]]; then
    program=("$@")
    min_nodes=$SLURM_NNODES
fi

# Some Slurm releases do not pass --cpus-per-task on to srun. With --overlap, this step could get only some of the GPUs.
srun --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task="$SLURM_CPUS_PER_TASK" \
    flodl-tw launch --nnodes "$min_nodes:$SLURM_NNODES" --token-file "$token" \
    --rdzv-endpoint "$SLURMD_NODENAME:$port" --rdzv-id "$SLURM_JOB_ID" --rdzv-conf last_call_timeout=60 \
    --max-restarts 3 --stop-grace 120 "${program[@]}" &
step=$!

read_report() {
    flodl-tw report --job "$SLURM_JOB_ID" --json || true
}

# srun never returns if it has missed a task's exit during an outage. End it once the training and its step are over.
watch_srun() {
    local steps has_started=
    while sleep 20 && kill -0 "$step"; do
        # squeue would fetch the steps of the whole cluster, even with --jobs.
        steps=$(scontrol show step "$job") || continue
        if [[ $steps == *Name=flodl-tw* ]]; then
            has_started=yes
        elif [[ $has_started && $(read_report) == *'"state": "stopped"'* ]]; then
            sleep 10
            kill -KILL "$step"
        fi
    done
}
watch_srun 2>/dev/null &

is_out_of_time=
stop_training() {
    is_out_of_time=yes
    # The controller may not be listening yet.
    while kill -0 "$step" 2>/dev/null; do
        flodl-tw abort --reason "job time limit reached" "$SLURMD_NODENAME:$port" || { sleep 2 && continue; }
        break
    done
}
trap stop_training USR1

# slurmctld may be too busy to answer.
retry() {
    for _ in 1 2 3; do
        "$@" && return
        sleep 5
    done
    "$@"
}

# Print the job's number of nodes, or nothing unless it is running.
count_nodes() {
    squeue --noheader --jobs="$job" --states=running,signaling,resizing --format=%D
}

# scontrol would also requeue a job that the user has cancelled since the last attempt.
requeue_if_running() {
    local count
    count=$(count_nodes) || return
    if [[ $count ]]; then
        scontrol requeue "$job"
    fi
}

has_failed_and_lost_node() {
    local report count deadline=0
    report=$(read_report)
    # srun also fails if the user has stopped the job, or if it has finished without one of its nodes.
    if grep -Eq '"result": "(done|interrupted)"|"is_aborted": true' <<<"$report"; then
        return 1
    fi
    # If a node has left the last round, it may be shutting down. Slurm notices that some time after SlurmdTimeout.
    if [[ $(grep -o '"kind": [^,]*' <<<"$report" | tail -n 1) =~ host-lost|preempted ]]; then
        deadline=$((SECONDS + 480))
    fi
    while count=$(retry count_nodes) && [[ $count ]]; do
        ((count < SLURM_NNODES)) && return
        ((SECONDS < deadline)) || break
        echo "waiting up to $((deadline - SECONDS)) s for Slurm to remove the lost node" >&2
        sleep 60
    done
    return 1
}

# Succeed if the job is being preempted. Also create an empty marker, unless this release of Slurm has no extra run.
record_preemption() {
    [[ $(retry squeue --noheader --jobs="$job" --states=all --Format=PreemptTime) == *[0-9]* ]] || return 1
    [[ $(scontrol show config) =~ SLURM_VERSION\ *=\ (2[0-37-9]|26.11|26.05.([5-9]|1[0-9])) ]] || touch "$marker" || true
}

# Succeed if the job is running and was not told to stop. Otherwise, a program that exits with 0 may only have saved.
is_undisturbed() {
    [[ ! $is_out_of_time && $(retry squeue -h -j "$job" --states=running,signaling,resizing -O PreemptTime) == N/A* ]]
}

# Print the training's result and restarts. Earlier runs and other launches have its job ID too, but not its token file.
read_result() {
    flodl-tw jobs --json | python3 -I -c 'import json, sys
for job in json.load(sys.stdin)["jobs"]:
    if sys.argv[1] in str(job["command"]): print(job["display_result"], job["restarts"])' "${token##*/}"
}

# srun fails after a node's death or an OOM kill. Require a restart or a lost node, because a program can ignore a killed
# child and exit with 0.
has_survived() {
    [[ $(read_result) =~ ^done\ ([0-9]+)$ ]] && is_undisturbed || return 1
    ((BASH_REMATCH[1] > 0)) || { count=$(retry count_nodes) && [[ $count ]] && ((count < SLURM_NNODES)); }
}

# Exit with the given status, and tell the extra run not to train. Cancel an aborted job, so that it has no such run.
end_job() {
    if [[ -e $marker ]] && is_undisturbed; then
        echo "$((${SLURM_RESTART_COUNT:-0} + 1)) $1" >"$marker" || true
        [[ $1 != 0 && $(read_result) == aborted* ]] && rm "$marker" && retry scancel "$job" || true
    fi
    exit "$1"
}

# Under cgroups, Slurm kills srun once this script has exited, which would cut off the output of the save.
# So wait for srun, unless only this script got SIGTERM. Slurm also sends it when a preemption's GraceTime expires.
wait_for_save() {
    rm -f "$token"
    [[ $(scontrol show partition "${SLURM_JOB_PARTITION:-}") == *GraceTime=0* ]] || record_preemption || true
    [[ $(count_nodes) ]] || wait "$step" || true
    trap - TERM && kill $$
}
trap wait_for_save TERM
# A trapped signal interrupts wait while srun is still running.
while kill -0 "$step" 2>/dev/null; do
    wait "$step" || true
done
trap - TERM
wait "$step" && end_job 0
status=$?

# Before 24.05, Slurm does not requeue a preempted job that exits within its GraceTime.
if record_preemption || [[ $is_out_of_time ]]; then
    retry requeue_if_running || true
elif has_survived; then
    status=0
elif has_failed_and_lost_node; then
    echo "requeueing job $job, because it has lost a node" >&2
    retry requeue_if_running || true
fi
end_job "$status"
