"""terminal.py COMMAND...: runs a command, and answers its questions as the reader of doc/install.md does."""

import re
import subprocess
import sys

ANSWERS = {
    rb"Password for user pgbalancer: $": b"change-me\n",
    rb"Password for user postgres: $": b"admin\n",
    rb"Password for user app: $": b"app\n",
    rb"\[Y/n\] $": b"\n",
}

with subprocess.Popen(sys.argv[1:], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as command:
    shown = b""
    while piece := command.stdout.read(4096):
        sys.stdout.buffer.write(piece)
        sys.stdout.flush()
        shown = shown[-100:] + piece
        for question, answer in ANSWERS.items():
            if re.search(question, shown):
                command.stdin.write(answer)
    sys.exit(command.wait())
