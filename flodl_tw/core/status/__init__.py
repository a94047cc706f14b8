"""Read-only views of a run.

Nothing here changes a run. Most modules contribute to one of three documents; start with the first one listed for it:

    state.json  ``state_json.py``. ``fdl`` depends on the keys and their order, so new fields go in ``run.json``.
    run.json    ``run_json.py``, ``progress_json.py``, ``diagnostics.py`` and ``conditions.py``
    The report  ``report.py`` for the data, ``report_builder.py`` for its source, and ``report_text.py`` for its text

The order in ``run.json``
    ``web/run_json.py`` assembles the document in three steps. It first collects the facts from the run. From those,
    ``summarize_diagnostics`` derives the run's status, headline and diagnostics. ``list_host_statuses`` comes last,
    because it reads both. Deriving these on the controller makes the dashboard and ``flodl-tw status`` agree. The last
    two steps read the document, not the run, and of a member's ``host_view`` they see only its name and join time.
    ``run_types.py`` declares the keys that they read.

State
    A run forgets most of its past, so the ``Controller`` owns the objects that collect it. Each run gets a new
    ``ReportBuilder``, whereas ``EventCounts`` and ``OutputArchive`` last across runs.

Live and replayed reports
    ``ReportBuilder.apply`` reads only an event's JSON, because it also rebuilds a lost report from archived events.
    ``observe`` adds what only a live run knows, such as the ranks' progress. ``record`` calls ``observe`` first,
    because the event that ends a round needs that round's cause.

The timeline
    ``Timeline.extend`` cannot reassign time. The builder therefore holds back the time since the last collective until
    it knows whether that was a step or a stall. ``ReportBuilder.build`` adds its best guess to a copy.

The field names of ``Report`` and its parts are JSON keys, both stored and printed. A new field is written
automatically, but ``Report.from_json`` must read it, and as optional, because older reports lack it.
``as_public_json`` needs no token to read, so it must omit the command, the stacks and the output.
"""
