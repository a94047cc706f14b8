"""Names, forms and values for comparing the redaction of releases.

A release's ``secrets.json`` has one digit for each name, in this order, so record it again after changing a list.
Releases before 0.3.0 hid only the join token, and have no table.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import Any
from unittest import mock

from tests.compat.api import load

CREDENTIAL_NAMES = (
    *("password", "passwd", "passphrase", "secret", "credential", "credentials", "apikey", "pgpassword", "db_pass"),
    *("db_pwd", "db_auth", "db_password", "api_key", "access_key", "secret_key", "private_key", "client_secret"),
    *("hf_token", "wandb_key", "auth_token", "connection_string", "redis_cache_pass", "dataset_password"),
    *("model_secret", "dataset_api_key", "api_key_prod", "password_2", "secret_value", "secret_name", "secret_type"),
    *("token_limit", "auth_header", "key_id", "aws_access_key_id", "token_prod", "myapikey", "myaccesskey"),
)
AMBIGUOUS_NAMES = (
    *("token", "key", "pass", "auth", "pwd", "foo_token", "foo_key", "metricsdb_token", "footoken", "s3_key"),
    *("dataset_token", "checkpoint_token", "model_token", "cache_token", "monitor_token", "config_pass"),
)
DATA_NAMES = ("metric_key", "checkpoint_key", "cache_key", "dataset_key", "pad_token", "image_token", "forward_pass")
NAMES = (*CREDENTIAL_NAMES, *AMBIGUOUS_NAMES, *DATA_NAMES)
VALUES = {
    "hex": "9f86d081884c7d659a2feaa0",
    "base64": "wJalrXUtnF/K7MDENG+bPxRfiCY=",
    "letters": "qXzRvTkLmWpBnHsJdFgYcA",
    "uuid": "123e4567-e89b-12d3-a456-426614174000",
    "digits": "8301746592",
    "short": "x7Kq2m",
    "punctuation": "P@ssw0rd!",
    "brackets": "Xk(9v]2{Lq",
    "call": "ab(9v!2#Lq",
    "phrase": "correct-horse-battery",
    "numbered word": "bluebird42",
    "word": "swordfish",
}
FORMS = (
    # The program prints the bare value of a variable or an argument.
    *("variable: {NAME}", "variable: {name}", "printed: --{name} {value}", "printed: --{dashed}={value}"),
    *("printed: logger.{name}={value}", "printed: env {NAME}={value}"),
    # The command line is shown.
    *("command: --{name} {value}", "command: --{dashed} {value}", "command: --{camel}={value}"),
    *("command: -{name} {value}", "command: +{dotted}={value}", "command: sh -c 'train --{dashed} {value}'"),
    # Nothing was registered.
    *("text: {NAME}={value}", "text: {name}={value}", "text: {name}: {value}", "text: {NAME}: {value}"),
    *("text: f({name}='{value}')", 'text: {{"{name}": "{value}"}}', 'text: {{"{camel}":"{value}"}}'),
    *("text: {name} = '{value}'", "text: {name} = {value}", "text: {name} ...... {value}"),
    *("text: run --{dashed} {value}", "text: ['--{name}', '{value}']", "text: environ['{NAME}'] = '{value}'"),
    *("text: https://host/x?a=b&{name}={value}", "text: X-{dashed}: {value}"),
)
NAMELESS_FORMS = (
    *("postgres://me:{}@db/x", "redis://:{}@db", "https://{}@host/", "Authorization: Bearer {}", "bearer {}"),
    *("Authorization: Basic {}", "{{'authorization': 'token {}'}}", "https://h/x?sig={}", "https://h/x?Signature={}"),
    *("https://h/x?a=b&X-Amz-Signature={}", "https://h/x?X-Goog-Signature={}", "https://hooks.slack.com/services/{}"),
    *("-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----", "-----BEGIN RSA PRIVATE KEY-----\n{}"),
    "-----BEGIN PGP PRIVATE KEY BLOCK-----\n{}\n-----END PGP PRIVATE KEY BLOCK-----",
    *(
        f"{before}{prefix}{{}}{'Q' * 30}"
        for before in ("", "got ", "/data/", "run-", "\\n", "%20")
        for prefix in ("hf_", "ghp_", "gho_", "github_pat_", "glpat-", "sk-", "xoxb-", "wandb_v1_", "AIza")
    ),
)


def _redact_text(text: str) -> str:
    """Apply the strictest rules, which 0.3.0 kept for reports and logs."""
    module = load("core.redaction:")
    redacted: str = getattr(module, "redact_output", module.redact_secrets)(text)
    return redacted


def _show(form: str, name: str, value: str) -> str:
    """Return what a reader sees of ``value``."""
    first, *others = name.split("_")
    camel = first + "".join(map(str.title, others))
    kind, _, template = form.partition(": ")
    spellings = {"NAME": name.upper(), "dashed": name.replace("_", "-"), "dotted": name.replace("_", ".")}
    text = template.format(name=name, camel=camel, value=value, **spellings)
    module: Any = load("core.redaction:")
    if kind == "command":
        return " ".join(module.redact_command(shlex.split(text)))
    if kind == "variable":
        module.register_secrets({text: value})
    elif kind == "printed" and hasattr(module, "redact_output"):
        module.redact_command(text.split())
    elif kind == "printed":
        module.register_secrets({}, text.split())
    return _redact_text(text if kind == "text" else f"rejected {value}")


def list_rows() -> Iterator[tuple[str, str]]:
    """Yield ``KIND in FORM``, and a digit for each name or nameless form that is 1 if the value is hidden."""
    registered: set[str] = set()
    with mock.patch.object(load("core.redaction:"), "_secrets", registered):
        for kind, value in VALUES.items():
            for form in FORMS:
                row = ""
                for name in NAMES:
                    row += _grade(value, _show(form, name, value))
                    registered.clear()
                yield f"{kind} in {form}", row
            yield (
                f"{kind} in nameless",
                "".join(_grade(value, _redact_text(form.format(value))) for form in NAMELESS_FORMS),
            )


def _grade(value: str, shown: str) -> str:
    return "0" if value[:5] in shown or value[-5:] in shown else "1"
