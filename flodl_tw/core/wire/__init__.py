"""Codecs and messages of the join protocol.

``docs/reference/wire.md`` describes flodl's protocol, which ``framing.py`` and ``messages.py`` implement. The
extensions that only flodl-tw uses are documented where they are declared:

    challenge.py                 the protection against a replayed Hello
    negotiation.py, features.py  the options that follow a Hello and its reply
    assignment.py                the envelope's ``flodl_tw`` object
    extensions.py                the JSON codec, and the frames for rounds, roll calls and stalls
    rank_errors.py, progress.py  a rank's error, and the binary progress reports
    stacks.py                    a rank's stack
    requests.py                  requests and their replies, with ``startup.py`` and ``host_changes.py``
    notices.py                   lines for the hosts to print, and the exchange of the final summary
    known_stops.py               the stops that are not outages
    steps.py                     the values in rank 0's step file
    resume.py                    sessions, for failover
    preamble.py                  the start of a tunneled connection

``FrameKind`` in ``framing.py`` numbers all frames, and names the modules of the remaining ones. Hosts send a frame,
unless its class is a ``ControllerFrame``. Imports and Notice travel in both directions.

Kind 65 with an empty payload is a heartbeat, which a host sends every 5 s. The envelope says whether the controller
accepts heartbeats. A host that is still waiting for its envelope about 4 s after joining finds out from the header
``FLODL-TW-Heartbeats`` of ``/state.json``.

To add a control message:

1. Add its ``FrameKind``, and its dataclass in ``core/wire/extensions.py``.
2. In that class, set ``NEEDS`` to a new ``Feature``, because older peers reject unknown frames and keys. For a new
   field, put the feature in its annotation. ``ControlLinks.send`` and ``JoinLink.send_extension`` omit what the peer
   has not announced.
3. If hosts send it, set ``DELIVERY`` to say whether it is resent and whether it counts after an Abort.
4. Handle it in ``Run.handle_extension``, or in a handler that ``WorkerGroup._on_event`` selects. Allow for a round that
   ended with the frame in flight. A request with a reply needs no frame: add its handler to ``Responder.handlers``.
5. Test it over both kinds of link in ``tests/simulation/test_scenarios.py``, and say in its docstring who sends it and
   when.
"""

from flodl_tw._compat import legacy_getattr

__getattr__ = legacy_getattr(__name__)
