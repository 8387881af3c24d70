"""Detects tests and CI jobs, whose work need not outlive them."""

from __future__ import annotations

import os
import sys


def in_test() -> bool:
    """Return whether pytest, unittest or Django's test runner is running.

    Call it when a client opens. A module-level client may be created before the runner has started.
    """
    main = getattr(sys.modules.get("__main__"), "__spec__", None)
    # Django's public sign, `mail.outbox`, also exists in a deployment with the in-memory email backend.
    django_state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return (
        # pytest 8.2 and later set the second variable during collection too.
        not os.environ.keys().isdisjoint(("PYTEST_CURRENT_TEST", "PYTEST_VERSION"))
        or getattr(main, "name", "") == "unittest.__main__"
        or hasattr(django_state, "saved_data")
    )


def in_ci() -> bool:
    """Return whether this is a CI job. Services set the variable to ``true`` or to their name."""
    return os.environ.get("CI", "").strip().lower() not in ("", "0", "no", "false", "off")
