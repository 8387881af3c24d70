"""Settings for the test application. The address of the mesh comes from the environment."""

import os

SECRET_KEY = "test"
TIME_ZONE = None  # Django would otherwise change the time zone of the test process
LOGGING_CONFIG = None
INSTALLED_APPS = ["tests.integrations.django_shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["SHOP_DATABASE"]}}
BACKEND = "streammesh.integrations.django.Backend"
TASKS = {
    "default": {"BACKEND": BACKEND, "QUEUES": ["default", "mail"]},
    "retrying": {"BACKEND": BACKEND, "OPTIONS": {"RETRIES": 1}},
    "immediate": {"BACKEND": os.environ["SHOP_FRAMEWORK"] + ".backends.immediate.ImmediateBackend"},
}
