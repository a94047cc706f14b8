"""The tests that run on every release, by the heading of their column."""

GLOO = {
    "crash": "torch/test_root_cause.py::RootCauseTests::test_exception_is_the_cause_although_its_peer_exits_first",
    "hang": "torch/test_hangs.py::HangTests::test_sleeping_rank_is_named",
    "warm": (
        "torch/test_warm_restart.py::WarmRestartTests"
        "::test_warm_round_keeps_the_scripts_settings_and_draws_new_random_numbers"
    ),
}
NCCL = {
    "cluster": "nccl/test_example.py::ExampleTests::test_cluster_check_prints_the_documented_lines",
    "mismatch": "nccl/test_stuck_collective.py::StuckCollectiveTests::test_mismatch_gets_only_its_verdict",
    "pipeline": "nccl/test_recorder.py::PipelineTests::test_transfers_are_progress_and_a_later_hang_is_located",
    "mixed-pipeline": (
        "nccl/test_recorder.py::PipelineTests::test_transfers_are_progress_beside_a_group_with_blocking_waits"
    ),
    "blocking": "nccl/test_recorder.py::BlockingWaitTests::test_rank_is_not_blamed_for_its_peers_gpu",
    "mixed-blocking": (
        "nccl/test_recorder.py::BlockingWaitTests::test_rank_is_not_blamed_if_only_one_group_has_blocking_waits"
    ),
}
SUITES = {"all": GLOO | NCCL, "gloo": GLOO, "nccl": NCCL}
