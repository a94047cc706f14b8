"""Admission rules, the ledger (the list of admitted hosts) and the formed world.

Read ``ledger.py`` first. A host appears in three forms:

    Offer   its join request, which ``Ledger.check_offer`` passes through ``CHECKS``
    Member  its entry in the ``Ledger``, as part of the next world or as a spare
    World   the members of one round with their final ranks, from which each host's envelope is built

The ledger holds the state, and belongs to the run's ``JoinWindow``. Pure functions make the decisions: ``derive_goal``
gives the window its quorum and target, ``select_hosts`` chooses among the members, and ``decide_window`` says when the
window closes. ``core.run`` calls them and applies their results.

The order of checks
    The first check that fails gives the refusal's code, which tells the agent whether to retry. Capacity comes last, so
    that a misconfigured host does not wait for a place that it could never take. Every join runs the checks, so a check
    must not visit all members.

Constraints
    A ``Constraint`` is a value that all members share, such as the NCCL version. Unless the operator or the coordinator
    has set it, the first member that reports one does. The ledger forgets such a value when the last member that has it
    leaves, so one misconfigured host cannot keep the others out for the rest of the run.

Two numberings of ranks
    A host receives its ``accepted_ranks`` on admission, and reports exits by those numbers. Its final ranks follow from
    its position in the ledger, and can differ. ``RestartPolicy.create_round`` sorts the ledger in several steps, each
    of which overrides the earlier ones; none overrides ``--node-rank``. A method that can change a member's ranks must
    increment ``Ledger.moves``, or ``state.json`` keeps showing the old ones.

Members compare by identity, so a host that joins again under the same name is a new member. The run record stores
``Member``, ``Offer`` and ``QuarantineEntry`` by their field names; see ``core.failover`` before renaming a field.

To add an admission check:

1. Add its ``RefusalCode`` in ``core/wire/refusals.py``, and to ``CODES`` in ``tests/unit/core/wire/test_refusals.py``.
   If the host may retry, also add it to ``RETRYABLE`` there, and to ``RETRIED`` in
   ``tests/unit/agent/test_outcome.py``.
2. In ``core/membership/ledger.py``, write a function that returns a ``Refusal`` or None, and list it in ``CHECKS``
   before ``check_capacity``. For a value that all hosts must share, add a row to ``CONSTRAINTS`` in ``constraints.py``
   instead.
3. If it needs an option, declare that in ``config/controller_options.py``. Add a field with a default at the end of
   ``RunSettings`` in ``core/run/settings.py``, and fill it in the top-level ``settings.py``. Pass it to the ``Ledger``
   in ``core/run/join_window.py``. If the refusal names the option and cannot occur under ``launch``, list the function
   under ``cluster`` in ``PRINTED_BY`` in ``tests/project/test_messages.py``.
4. Test it in ``tests/unit/core/membership/test_ledger.py``, and add a row to ``ADMISSION`` there, in the order of
   ``CHECKS``. Each row inherits the fields of later rows, so put a check of the host's name before ``check_duplicate``.
   Then run ``make docs``.
"""
