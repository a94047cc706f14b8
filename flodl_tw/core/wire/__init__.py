"""Codecs and messages of the join protocol.

``docs/reference/wire.md`` describes flodl's protocol, which ``framing.py`` and ``messages.py`` implement. The
extensions that only flodl-tw uses are documented where they are declared:

    challenge.py                 the protection against a replayed Hello
    negotiation.py, features.py  the options that follow a Hello and its reply
    assignment.py                the envelope's ``flodl_tw`` object
    extensions.py                the JSON codec, and the frames for rounds, roll calls and stalls
    rank_errors.py, progress.py  a rank's error, and the binary progress reports
    requests.py                  requests and their replies, with ``startup.py`` and ``host_changes.py``
    notices.py                   lines for the hosts to print, and the exchange of the final summary
    known_stops.py               the stops that are not outages
    resume.py                    sessions, for failover
    preamble.py                  the start of a tunneled connection

``FrameKind`` in ``framing.py`` numbers all frames, and names the modules of the remaining ones. Hosts send a frame,
unless its class is a ``ControllerFrame``. Imports and Notice travel in both directions.

Kind 65 with an empty payload is a heartbeat, which a host sends every 5 s. The envelope says whether the controller
accepts heartbeats. A host that is still waiting for its envelope about 4 s after joining finds out from the header
``FLODL-TW-Heartbeats`` of ``/state.json``.
"""

from flodl_tw._compat import legacy_getattr

__getattr__ = legacy_getattr(__name__)
