"""false_api.py DIRECTORY: answers on port 8080 with the files NAME.answer, also with pgbalancer's certificate, but lacks the token."""
import http.server
import os
import socket
import ssl
import sys

os.chdir(sys.argv[1])
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("pgbalancer.crt", "pgbalancer.key")


class Handler(http.server.SimpleHTTPRequestHandler):
    def setup(self):
        if self.request.recv(1, socket.MSG_PEEK) == b"\0":
            self.request.recv(1)
            self.request = tls.wrap_socket(self.request, server_side=True)
        super().setup()

    def translate_path(self, path):
        return os.path.basename(path) + ".answer"


server = http.server.socketserver.ThreadingTCPServer
server.allow_reuse_address = True
with server(("", 8080), Handler) as running:
    print("the false API listens", file=sys.stderr, flush=True)
    running.serve_forever()
