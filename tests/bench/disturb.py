"""Clients that disturb others until they are killed: some read large results slowly, some cancel their reads.

    disturb.py PORT
"""
import socket
import struct
import sys
import threading
import time

from idle import message, start_session, until_ready

CANCEL_REQUEST = 80877102


def read_slowly(port):
    client, _ = start_session(port)
    while True:
        client.sendall(message(b"Q", b"SELECT * FROM pgbench_accounts WHERE aid <= 2000\0"))
        until_ready(client, pause=0.05)


def cancel_reads(port):
    client, greeting = start_session(port)
    key = greeting.partition(b"K" + struct.pack("!I", 12))[2][:8]
    while True:
        client.sendall(message(b"Q", b"SELECT abalance FROM pgbench_accounts WHERE aid = 7;\0"))
        with socket.create_connection(("127.0.0.1", port)) as request:
            request.sendall(struct.pack("!II", 16, CANCEL_REQUEST) + key)
        until_ready(client)
        time.sleep(0.1)


if __name__ == "__main__":
    for work in [read_slowly, cancel_reads] * 2:
        threading.Thread(target=work, args=(int(sys.argv[1]),)).start()
