"""Serves the project of `wagtail start` with 20 pages, from the database in PGDATABASE. Argument: a free port.

Prints `idle` and the cookie of an administrator, and runs until its input ends.
"""
import importlib
import os
import pathlib
import subprocess
import sys
import tempfile
import threading
from wsgiref.simple_server import WSGIRequestHandler, make_server

from django.apps import apps
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.test import Client


class QuietHandler(WSGIRequestHandler):
    def log_request(self, *_):
        pass


def add_pages(owner):
    page = apps.get_model("home", "HomePage")
    for section in range(4):
        parent = page.objects.get(depth=2).add_child(instance=page(title=f"Section {section}", owner=owner))
        for article in range(4):
            parent.add_child(instance=page(title=f"Article {article}", owner=owner)).save_revision(owner, log_action=True).publish(owner)


with tempfile.TemporaryDirectory() as directory:
    subprocess.check_output([pathlib.Path(sys.executable).with_name("wagtail"), "start", "website", directory])
    sys.path.insert(0, directory)
    os.environ["DJANGO_SETTINGS_MODULE"] = "website.settings.dev"
    settings = importlib.import_module("website.settings.dev")
    settings.DEBUG = False
    settings.DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"], "CONN_MAX_AGE": None}}
    if "django.contrib.postgres" not in settings.INSTALLED_APPS:
        settings.INSTALLED_APPS.append("django.contrib.postgres")
    application = get_wsgi_application()
    call_command("migrate", verbosity=0)
    user, is_new = get_user_model().objects.get_or_create(username="ann", is_superuser=True)
    if is_new:
        add_pages(user)
    browser = Client()
    browser.force_login(user)
    server = make_server("127.0.0.1", int(sys.argv[1]), application, handler_class=QuietHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(f"idle sessionid={browser.session.session_key}", flush=True)
    sys.stdin.read()
