"""Threads of Django with ATOMIC_REQUESTS. Prints their rate of requests every second. Arguments: port, threads."""
import random
import sys
import threading
import time

import django
from django.conf import settings
from django.core.handlers.wsgi import WSGIHandler
from django.db import connection, models
from django.http import HttpResponse
from django.test import RequestFactory
from django.urls import path

PORT, THREADS = map(int, sys.argv[1:])
DATABASE = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": PORT, "USER": "postgres", "NAME": "bench",
            "ATOMIC_REQUESTS": True, "CONN_MAX_AGE": None}
settings.configure(ROOT_URLCONF=__name__, DATABASES={"default": DATABASE}, DEBUG_PROPAGATE_EXCEPTIONS=True)
django.setup()


class Account(models.Model):
    aid = models.IntegerField(primary_key=True)
    abalance = models.IntegerField()

    class Meta:
        app_label = "bench"
        db_table = "pgbench_accounts"


def view(_request):
    first = Account.objects.get(pk=random.randint(1, 500000))
    time.sleep(0.2)
    second = Account.objects.get(pk=random.randint(1, 500000))
    return HttpResponse(str(first.abalance + second.abalance))


def serve(number):
    connection.ensure_connection()
    connected.wait()
    while True:
        assert handler.get_response(RequestFactory().get("/")).status_code == 200
        done[number] += 1


urlpatterns = [path("", view)]
handler, done, connected = WSGIHandler(), [0] * THREADS, threading.Barrier(THREADS + 1, timeout=60)
threads = [threading.Thread(target=serve, args=[number], daemon=True) for number in range(THREADS)]
for thread in threads:
    thread.start()
connected.wait()
while all(thread.is_alive() for thread in threads):
    before, start = sum(done), time.monotonic()
    time.sleep(1)
    print(f"tps: {(sum(done) - before) / (time.monotonic() - start):.1f}", flush=True)
