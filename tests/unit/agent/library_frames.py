"""Stand-ins for the frames of installed packages."""


def call_from(frames, callback):
    """Call ``callback`` inside stand-ins for library functions. Each is ``FILE:FUNCTION``, outermost first."""
    if not frames:
        return callback()
    file, function = frames[0].split(":")
    namespace = {"inner": lambda: call_from(frames[1:], callback)}
    exec(compile(f"def {function}(): return inner()", f"/site-packages/{file}", "exec"), namespace)
    return namespace[function]()
