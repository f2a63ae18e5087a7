"""Real applications: how each is migrated, started and filled, and the ten requests of a visit.

The mixes and the rates are frozen. After a change, earlier figures and recordings no longer compare.
"""
import base64
import collections
import contextlib
import http.server
import json
import os
import re
import signal
import subprocess
import threading
import time
import urllib.parse
import urllib.request

from servers import SECRET, answers, free_port

USER = "bencher"
REQUESTS_PER_VISIT = 10
TEXT = "The quick brown fox jumps over the lazy dog. " * 8


class Site:
    """An application with its files in `directory`. `port`: that of its database server."""
    # Requests per second, for which the server behind pgbouncer needs about a tenth of a core.
    rate = 0

    def __init__(self, installed, directory, port, bin):
        self.installed, self.directory, self.bin, self.http_port = installed, directory, bin, free_port()
        self.url, self.headers, self.before_request = f"http://127.0.0.1:{self.http_port}", {}, lambda: None
        self.browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
        self.port = port
        self.environment = {**os.environ, "PGHOST": "127.0.0.1", "PGPORT": str(port), "PGUSER": USER, "PGDATABASE": self.title}

    def run(self, *command):
        done = subprocess.run(command, cwd=self.directory, env=self.environment, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"{command} has failed: {done.stdout}{done.stderr}")
        return done.stdout

    def in_debian(self, *command, mounts):
        """Returns a command that runs in the unpacked packages of Debian, with `directory` at each of the mounts."""
        return ["bwrap", "--bind", self.installed / "debian", "/", "--dev", "/dev", "--proc", "/proc", "--tmpfs", "/tmp",
                "--setenv", "PATH", "/usr/bin", "--setenv", "LANG", "C.UTF-8", "--chdir", f"/usr/share/{self.title}",
                *(word for mount in mounts for word in ("--bind", self.directory, mount)), *command]

    @contextlib.contextmanager
    def serving(self):
        path = self.directory / "output"
        with path.open("w") as log, subprocess.Popen(self.server(), cwd=self.directory, env=self.environment, stdout=log, stderr=log,
                                                     start_new_session=True) as process:
            try:
                while not answers(self.http_port) and process.poll() is None:
                    time.sleep(0.2)
                yield
            except Exception as error:
                raise RuntimeError(f"{self.title} has failed: {path.read_text()[-3000:]}") from error
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def send(self, path, body=None, headers=(), method=None, redirects=False):
        """Returns the response. A page that redirects, or a form that does not, has been refused."""
        self.before_request()
        request = urllib.request.Request(self.url + path, body and body.encode(), self.headers | dict(headers), method=method)
        with self.browser.open(request, timeout=120) as response:
            if (response.url != request.full_url) != redirects:
                raise RuntimeError(f"{path} leads to {response.url}")
            return response.read().decode()

    def get(self, *paths):
        return [self.send(path) for path in paths][-1]

    def call(self, method, path, **body):
        answer = self.send(path, None if method == "GET" else json.dumps(body), {"Content-Type": "application/json"}, method)
        return json.loads(answer or "{}")

    def submit(self, path, page, token, **fields):
        """Posts a form with the hidden field `token` of the page."""
        fields[token] = re.search(rf'name="{token}" value="([^"]*)"', page)[1]
        self.send(path, urllib.parse.urlencode(fields), redirects=True)


class Redmine(Site):
    title, rate = "redmine", 10
    KEY = "a" * 40

    def ruby(self, code):
        return self.in_debian("ruby", "-e", f"require './config/environment'; {code}",
                              mounts=["/etc/redmine/default", "/var/lib/redmine", "/var/lib/redmine/default/config"])

    def migrate(self):
        (self.directory / "database.yml").write_text("production: {adapter: postgresql, database: redmine, encoding: utf8}")
        (self.directory / "secret_key.txt").write_text(self.KEY)
        self.run(*self.ruby("ActiveRecord::Tasks::DatabaseTasks.migrate"))

    def server(self):
        return self.ruby(f"""Redmine::DefaultData::Loader.load('en'); Setting.rest_api_enabled = '1'
            User.find(1).update_column(:must_change_passwd, false)
            Token.create!(user_id: 1, action: 'api').update_column(:value, '{self.KEY}')
            $LOAD_PATH.concat(Dir['/usr/share/rubygems-integration/all/gems/webrick-*/lib']) # Not in the Gemfile.
            Rack::Handler::WEBrick.run(Rails.application, Host: '127.0.0.1', Port: {self.http_port})""")

    def fill(self):
        self.headers = {"X-Redmine-API-Key": self.KEY}
        self.submit("/login", self.get("/login"), "authenticity_token", username="admin", password="admin")
        self.call("POST", "/projects.json", project={"name": "Shop", "identifier": "shop"})
        for number in range(30):
            self.add_issue(number)

    def add_issue(self, number):
        self.call("POST", "/issues.json", issue={"project_id": 1, "subject": f"Topic {number}", "description": TEXT})

    def visit(self, number):
        issue = 1 + number % 30
        self.get("/my/page", "/projects/shop", "/projects/shop/issues", f"/issues/{issue}", f"/issues/{31 - issue}",
                 "/projects/shop/roadmap", f"/search?q=topic+{10 + number % 20}", f"/issues/{issue}.json?include=journals")
        self.call("PUT", f"/issues/{issue}.json", issue={"notes": f"Note {number}", "done_ratio": number % 10 * 10})
        self.add_issue(30 + number)


class MediaWiki(Site):
    title, rate = "mediawiki", 4

    def php(self, *arguments):
        extensions = "ctype fileinfo iconv intl mbstring pgsql tokenizer xml dom xmlreader".split()
        return self.in_debian("php8.2", "-dzend_extension=opcache", *(f"-dextension={name}" for name in extensions), *arguments,
                              mounts=["/etc/mediawiki", "/var/cache/mediawiki", "/var/log/mediawiki"])

    def migrate(self):
        self.run(*self.php("maintenance/install.php", "--dbtype=postgres", "--dbserver=127.0.0.1", f"--dbport={self.port}",
                           f"--dbname={self.title}", f"--dbuser={USER}", f"--dbpass={SECRET}", f"--server={self.url}", "--scriptpath=",
                           "--confpath=/etc/mediawiki", f"--pass={SECRET}", "Wiki", "Ann"))
        with (self.directory / "LocalSettings.php").open("a") as file:
            print("$wgRateLimits = [];", file=file)

    def server(self):
        return self.php("-S", f"127.0.0.1:{self.http_port}")

    def fill(self):
        self.edit("Template:Note", "Note: {{{1}}}")
        for page in range(20):
            self.edit(f"Page_{page}", f"{{{{Note|{page}}}}} {TEXT} [[Page {(page + 1) % 20}]] [[Category:Group {page % 4}]]")

    def edit(self, title, text):
        form = {"action": "edit", "format": "json", "title": title, "appendtext": text, "token": "+\\"}
        answer = json.loads(self.send("/api.php", urllib.parse.urlencode(form)))
        if "edit" not in answer:
            raise RuntimeError(answer)

    def visit(self, number):
        page = f"Page_{number % 20}"
        titles = ["Main_Page", page, f"Page_{(number + 7) % 20}", f"Page_{(number + 13) % 20}", f"{page}&action=history",
                  "Special:RecentChanges", f"Special:WhatLinksHere/{page}", "Special:Search&search=fox&fulltext=1", f"{page}&action=edit"]
        self.get(*(f"/index.php?title={title}" for title in titles))
        self.edit(page, f" Sentence {number}.")


class Synapse(Site):
    title, rate = "synapse", 20
    API = "/_matrix/client/v3"

    def migrate(self):
        unlimited = {"per_second": 1000, "burst_count": 1000}
        listener = {"port": self.http_port, "bind_addresses": ["127.0.0.1"], "type": "http", "resources": [{"names": ["client"]}]}
        (self.directory / "synapse.yaml").write_text(json.dumps({
            "server_name": "example.org", "report_stats": False, "signing_key": f"ed25519 a {'A' * 43}", "macaroon_secret_key": SECRET,
            "trusted_key_servers": [], "enable_registration": True, "enable_registration_without_verification": True,
            "rc_message": unlimited, "rc_room_creation": unlimited, "listeners": [listener],
            "database": {"name": "psycopg2", "allow_unsafe_locale": True, "args": {}}}))
        self.run(self.installed / "synapse/bin/update_synapse_database", "--database-config=synapse.yaml", "--run-background-updates")

    def server(self):
        return [self.installed / "synapse/bin/synapse_homeserver", "-c", "synapse.yaml"]

    def as_user(self, user, method, path, **body):
        self.headers = {"Authorization": f"Bearer {self.tokens[user]}"}
        return self.call(method, self.API + path, **body)

    def fill(self):
        login = {"password": SECRET, "auth": {"type": "m.login.dummy"}}
        self.tokens = [self.call("POST", f"{self.API}/register", username=name, **login)["access_token"] for name in ("ann", "bob")]
        self.rooms = [self.as_user(0, "POST", "/createRoom", preset="public_chat", name=f"Room {room}")["room_id"] for room in range(4)]
        for room in self.rooms:
            self.as_user(1, "POST", f"/join/{room}")
        self.positions = [self.as_user(user, "GET", "/sync")["next_batch"] for user in (0, 1)]

    def visit(self, number):
        room = f"/rooms/{self.rooms[number % 4]}"
        for writer, reader in ((0, 1), (1, 0)):
            text = {"msgtype": "m.text", "body": f"Message {number}"}
            event = self.as_user(writer, "PUT", f"{room}/send/m.room.message/{number}", **text)["event_id"]
            self.positions[reader] = self.as_user(reader, "GET", f"/sync?since={self.positions[reader]}")["next_batch"]
            self.as_user(reader, "POST", f"{room}/receipt/m.read/{event}")
        for path in (f"{room}/messages?dir=b&limit=20", f"{room}/context/{event}", f"{room}/members", "/notifications?limit=10"):
            self.as_user(0, "GET", path)


class Feeds(http.server.BaseHTTPRequestHandler):
    """Each feed has 30 items, of which one is new at each request."""
    requests = collections.Counter()

    def do_GET(self):
        self.requests[self.path] += 1
        items = "".join(f"<item><guid>{self.path}/{item}</guid><title>Story {item}</title><description>{TEXT}</description></item>"
                        for item in range(self.requests[self.path], self.requests[self.path] + 30))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f'<rss version="2.0"><channel><title>News {self.path}</title>{items}</channel></rss>'.encode())

    def log_message(self, *_):
        pass


class Miniflux(Site):
    title, rate = "miniflux", 12

    def migrate(self):
        self.environment |= {"DATABASE_URL": "sslmode=disable", "LISTEN_ADDR": f"127.0.0.1:{self.http_port}", "BASE_URL": self.url}
        self.run(*self.server(), "-migrate")
        self.environment |= {"CREATE_ADMIN": "1", "ADMIN_USERNAME": "ann", "ADMIN_PASSWORD": SECRET}

    def server(self):
        return [self.installed / "miniflux/usr/bin/miniflux"]

    def fill(self):
        feeds = http.server.HTTPServer(("127.0.0.1", 0), Feeds)
        threading.Thread(target=feeds.serve_forever, daemon=True).start()
        self.headers = {"Authorization": "Basic " + base64.b64encode(f"ann:{SECRET}".encode()).decode()}
        for feed in range(10):
            self.call("POST", "/v1/feeds", feed_url=f"http://127.0.0.1:{feeds.server_port}/{feed}", category_id=1)
        self.submit("/login", self.get("/"), "csrf", username="ann", password=SECRET)

    def visit(self, number):
        feed, entry = 1 + number % 10, 1 + number * 2 % 300
        # Reading an entry marks it as read.
        self.get("/unread", f"/unread/entry/{entry}", f"/unread/entry/{entry + 1}", "/feeds", f"/feed/{feed}/entries", "/categories",
                 "/history", "/starred", f"/search?q=story+{1 + number % 30}")
        self.call("PUT", f"/v1/feeds/{feed}/refresh")


class Wagtail(Site):
    title, rate = "wagtail", 10
    # ID of the home page. Its sections and articles follow.
    HOME = 3

    def manage(self, *arguments):
        return [self.installed / "wagtail/bin/python", "manage.py", *arguments]

    def migrate(self):
        self.run(self.installed / "wagtail/bin/wagtail", "start", "website", ".")
        (self.directory / "website/settings/local.py").write_text("""from .base import INSTALLED_APPS
DEBUG = False
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "wagtail", "CONN_MAX_AGE": None}}
INSTALLED_APPS = list(dict.fromkeys([*INSTALLED_APPS, "django.contrib.postgres"]))
""")
        self.run(*self.manage("migrate"))

    def server(self):
        self.environment["DJANGO_SUPERUSER_PASSWORD"] = SECRET
        self.run(*self.manage("createsuperuser", "--noinput", "--username=ann", "--email=ann@example.org"))
        return self.manage("runserver", "--noreload", "--nothreading", str(self.http_port))

    def publish(self, path, form, title, slug):
        self.submit(path, form, "csrfmiddlewaretoken", title=title, slug=slug, **{"action-publish": "1"})

    def fill(self):
        self.submit("/admin/login/", self.get("/admin/login/"), "csrfmiddlewaretoken", username="ann", password=SECRET)
        form = self.get(f"/admin/pages/{self.HOME}/edit/")
        for section in range(4):
            self.publish(f"/admin/pages/add/home/homepage/{self.HOME}/", form, f"Section {section}", f"section-{section}")
        for article in range(16):
            self.publish(f"/admin/pages/add/home/homepage/{self.HOME + 1 + article % 4}/", form, f"Article {article}", f"article-{article}")

    def visit(self, number):
        section, article = number % 4, number % 16
        page = f"/admin/pages/{self.HOME + 5 + article}"
        form = self.get("/", f"/section-{section}/", f"/section-{section}/article-{article}/", f"/section-0/article-{section * 4}/",
                        "/search/?query=article", "/admin/", f"/admin/pages/{self.HOME + 1 + section}/", f"{page}/history/",
                        f"{page}/edit/")
        self.publish(f"{page}/edit/", form, f"Article {article}, version {number}", f"article-{article}")


class Gitea(Site):
    title, rate = "gitea", 12
    API = "/api/v1/repos/ann/project"

    def gitea(self, *arguments):
        return [self.installed / "gitea/bin/gitea", "--work-path", self.directory, "--config", self.directory / "app.ini", *arguments]

    def migrate(self):
        (self.directory / "app.ini").write_text("\n".join([
            "I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true", "[security]", "INSTALL_LOCK = true", "[cron.update_checker]", "ENABLED = false",
            "[server]", "HTTP_ADDR = 127.0.0.1", f"HTTP_PORT = {self.http_port}", "DISABLE_SSH = true",
            "[database]", "DB_TYPE = postgres", f"HOST = 127.0.0.1:{self.port}", "NAME = gitea", f"USER = {USER}", "MAX_IDLE_CONNS = 20"]))
        self.run(*self.gitea("migrate"))

    def server(self):
        self.run(*self.gitea("admin", "user", "create", "--username=ann", "--email=ann@example.org", "--random-password"))
        token = self.run(*self.gitea("admin", "user", "generate-access-token", "--username=ann", "--raw")).split()[-1]
        self.headers = {"Authorization": f"token {token}"}
        return self.gitea("web")

    def fill(self):
        self.call("POST", "/api/v1/user/repos", name="project", auto_init=True)
        for number in range(30):
            self.add_issue(number)

    def add_issue(self, number):
        self.call("POST", f"{self.API}/issues", title=f"Topic {number}", body=TEXT)

    def visit(self, number):
        issue = 1 + number % 30
        self.get("/explore/repos", "/ann?tab=activity", "/ann/project", "/ann/project/issues", f"/ann/project/issues/{issue}",
                 self.API, f"{self.API}/issues?limit=5&page={1 + number % 4}", f"{self.API}/issues/{issue}/comments")
        self.call("POST", f"{self.API}/issues/{issue}/comments", body=f"Comment {number}")
        self.add_issue(30 + number)


class Pdo(Site):
    """A page of PHP with ten statements. PDO prepares, executes and deallocates each one."""
    title, rate = "pdo", 20
    PAGE = """<?php $db = new PDO('pgsql:');
        for ($n = 0; $n < 9; $n++)
            $db->prepare('SELECT i.name, p.name FROM items i JOIN items p ON p.id = i.parent WHERE i.id = ?')->execute([$_GET['id'] + $n]);
        $db->prepare('UPDATE items SET views = views + 1 WHERE id = ?')->execute([$_GET['id']]);"""

    def migrate(self):
        self.run(f"{self.bin}/psql", "-X", "-c", """CREATE TABLE items (id int PRIMARY KEY, parent int, name text, views int);
            INSERT INTO items SELECT n, n / 10, 'Item ' || n, 0 FROM generate_series(0, 1000) n""")

    def server(self):
        (self.directory / "index.php").write_text(self.PAGE)
        return self.in_debian("php8.2", "-dextension=pdo", "-dextension=pdo_pgsql", "-S", f"127.0.0.1:{self.http_port}",
                              mounts=["/usr/share/pdo"])

    def fill(self):
        self.get("/?id=0")

    def visit(self, number):
        self.get(*(f"/?id={number * REQUESTS_PER_VISIT + page}" for page in range(REQUESTS_PER_VISIT)))


class Fixture(Site):
    """A test suite whose tests each have a table of their own. It has no visits."""
    title = "fixture"

    def migrate(self):
        (self.directory / "tests.sql").write_text("""CREATE TABLE items (id serial PRIMARY KEY, name text NOT NULL);
            INSERT INTO items (name) VALUES ('a'), ('b'); SELECT * FROM items WHERE id = 1; DROP TABLE items;""" * 100)
        self.run(f"{self.bin}/psql", "-X", "-v", "ON_ERROR_STOP=1", "-f", "tests.sql")


SITES = [Redmine, MediaWiki, Synapse, Miniflux, Wagtail, Gitea]
