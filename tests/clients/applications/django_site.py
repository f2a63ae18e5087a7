"""Django: the migrations of its own applications, then concurrent requests to the admin site."""

import io
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from django.test import Client
from django.urls import path

settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["testserver"],
    ROOT_URLCONF=__name__,
    STATIC_URL="/static/",
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}},
    INSTALLED_APPS=[f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "sessions", "messages")],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}],
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
)
django.setup()

# Models can be imported only after the setup.
from django.contrib import admin
from django.contrib.auth.models import Group, User

urlpatterns = [path("admin/", admin.site.urls)]
USERS, ROUNDS = 12, 4


def visit(number):
    user, client = f"user{number}", Client()
    User.objects.create_superuser(user, password="secret")
    assert client.post("/admin/login/", {"username": user, "password": "secret"}).status_code == 302
    for turn in range(ROUNDS):
        name = f"{user}-{turn}"
        assert client.post("/admin/auth/group/add/", {"name": name}).status_code == 302
        # By default, each request has a new connection.
        connection.close()
        assert f">{name}<" in client.get("/admin/auth/group/").text
        # This declares a cursor WITH HOLD.
        assert name in [group.name for group in Group.objects.iterator(chunk_size=10)]
        with transaction.atomic():
            Group.objects.select_for_update().get(name=name).user_set.add(User.objects.get(username=user))


for arguments in ([], ["auth", "zero"], []):
    call_command("migrate", *arguments, stdout=io.StringIO())
with ThreadPoolExecutor(USERS) as threads:
    list(threads.map(visit, range(USERS)))
    assert User.groups.through.objects.count() == USERS * ROUNDS
    print("idle", flush=True)
    sys.stdin.read()
