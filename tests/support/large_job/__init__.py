"""A simulated job of any size that suffers one fault, for the scaling tests and ``benchmarks.scale``.

The controller is the real one, as ``flodl-tw launch`` starts it. Its hosts and HTTP clients are simulated::

    result = run_in_memory(Scenario.parse("killed+poll"), 128, directory, CpuMeter())
    assert not result.problems
"""
