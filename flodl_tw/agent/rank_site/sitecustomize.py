"""The entry point inside a rank: loads the modules that the agent enabled, then the user's own ``sitecustomize``.

It must run on Python 3.6. The fork server has the ranks' command line, but never finishes importing this module. In a
forked rank the import returns, and the program runs as usual, with its own ``__main__``, tracebacks and exit status.
"""

import os
import sys

SERVER_VARIABLE = "FLODL_TW_WARM_SERVER"
OBSERVER_VARIABLE = "FLODL_TW_WARM_OBSERVER"
"""The path of the report file and the modules to observe, comma-separated."""
SOCKET_VARIABLE = "FLODL_TW_PROBE_SOCKET"
"""The agent's abstract socket address, the rank and, unless WORLD_SIZE has it, the world size, space-separated."""
RESUME_VARIABLE = "FLODL_TW_TRAINER_STATUS"
"""Enables ``--auto-resume``. It holds the path of the status file of ``flodl_resume``, and may be empty."""
JOB_VARIABLE = "FLODL_TW_TRAINER_JOB"
"""Enables ``flodl_resume``. It holds an encoded ``flodl_resume.job.Job``."""
DIRECTORY = os.path.dirname(os.path.abspath(__file__))
ONLY_ENTRY = DIRECTORY + os.sep
"""The spelling of this directory in a PYTHONPATH that would otherwise be empty."""


def remove_from_path(path: str) -> str:
    """Return a PYTHONPATH value without this directory."""
    return os.pathsep.join(entry for entry in path.split(os.pathsep) if entry not in (DIRECTORY, ONLY_ENTRY))


def add_to_path(path: str) -> str:
    """Return a PYTHONPATH value that makes Python load this module."""
    rest = remove_from_path(path)
    return DIRECTORY + os.pathsep + rest if rest else ONLY_ENTRY


def _run_fork_server() -> None:
    try:
        __import__("flodl_warm_server").serve(SERVER_VARIABLE)
    except BaseException as error:
        try:
            sys.excepthook(type(error), error, error.__traceback__)
        finally:
            # site would ignore the exception and run the program.
            os._exit(1)


def main() -> None:
    if SERVER_VARIABLE in os.environ or OBSERVER_VARIABLE in os.environ:
        __import__("flodl_warm_exit").install()
    if SERVER_VARIABLE in os.environ:
        _run_fork_server()
    # Restore the environment, so that the rank's subprocesses load none of this.
    inherited = os.environ.pop("PYTHONPATH", "")
    path = remove_from_path(inherited)
    if path:
        os.environ["PYTHONPATH"] = path
        if ONLY_ENTRY in inherited.split(os.pathsep):
            # A wrapper's PYTHONPATH=$PYTHONPATH:DIR would have left an empty entry, which means the working directory.
            sys.path.append(os.getcwd())
    observed = os.environ.pop(OBSERVER_VARIABLE, "")
    address = os.environ.pop(SOCKET_VARIABLE, "")
    if JOB_VARIABLE in os.environ:
        # This precedes the observer, which must be first in sys.meta_path.
        __import__("flodl_resume").install(os.environ.pop(RESUME_VARIABLE, None), os.environ.pop(JOB_VARIABLE))
    if observed:
        sys.meta_path.insert(0, __import__("flodl_import_observer").ImportObserver(*observed.split(",")))
    if address:
        try:  # noqa: SIM105  contextlib may not be loaded.
            __import__("flodl_probe").Probe(*address.split())
        except Exception:  # noqa: S110  The rank runs unmonitored.
            pass
        try:
            for name in ("flodl_errors", "flodl_exits"):
                __import__(name).install(os.environ["TORCHELASTIC_ERROR_FILE"])
        except Exception:  # noqa: S110  The agent falls back to stderr.
            pass
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != DIRECTORY]
    # Run the sitecustomize that this one hides. If there is none, site ignores the ImportError.
    del sys.modules["sitecustomize"]
    __import__("sitecustomize")


if __name__ == "sitecustomize":
    main()
