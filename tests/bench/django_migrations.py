"""Runs the migrations of Django's own applications. Arguments: port, database. Ends with its input."""
import sys

import django
from django.conf import settings
from django.core.management import call_command

APPLICATIONS = ("admin", "auth", "contenttypes", "flatpages", "redirects", "sessions", "sites")
DATABASE = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": sys.argv[1], "USER": "postgres",
            "NAME": sys.argv[2]}
settings.configure(DATABASES={"default": DATABASE}, INSTALLED_APPS=[f"django.contrib.{name}" for name in APPLICATIONS])
django.setup()
print("ready", flush=True)
sys.stdin.readline()
call_command("migrate", verbosity=0)
print("done", flush=True)
sys.stdin.read()
