"""The settings of the project that `test_django_transaction.py` runs. PORT selects PostgreSQL."""

import os

INSTALLED_APPS = ["orders"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "orders.db"}}
if port := os.environ.get("PORT"):
    server = {"HOST": "127.0.0.1", "PORT": port, "USER": "app", "NAME": "postgres"}
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", **server}}
