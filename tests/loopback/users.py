"""Running a command as another user."""

NOBODY = 65534
AS_OTHER_USER = (
    *("setpriv", "--reuid", "54321", "--clear-groups"),
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
)
"""An argv prefix for a user who may write nothing of root's, but can read the checkout and Python wherever they are."""
