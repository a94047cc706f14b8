"""Sample requests for the controller's port."""

from __future__ import annotations

from flodl_tw.core.membership.window_policy import WindowSettings
from flodl_tw.core.run.settings import RunSettings
from flodl_tw.core.store.wire import StoreLimits
from flodl_tw.core.wire.framing import JOIN_MAGIC, RENDEZVOUS_MAGIC
from tests.unit.hostile import corpus

FRAMES = corpus.FRAMES
REQUESTS = (
    *(magic + frame for magic in (JOIN_MAGIC, RENDEZVOUS_MAGIC) for frame in FRAMES),
    *corpus.HTTP,
    *corpus.STORE,
    *(header + request for header in corpus.PROXY for request in corpus.HTTP),
)
RUN = RunSettings(window=WindowSettings(target_ranks=1, max_rejects=0), store=StoreLimits())
