"""Copies the messages from the traces of write-messages to sample files: extract_messages.py TRACES DIRECTORY"""

import json
import re
import sys
from pathlib import Path

SIGNATURE_BYTES = 32
traces, out = map(Path, sys.argv[1:])


def read_calls(name):
    """Yields the system call, its first argument and the bytes of each string in a trace."""
    for line in (traces / name).read_text().splitlines():
        if call := re.match(r"\d+ +(\w+)\(([^,]*)", line):
            for text in re.findall(r'"((?:\\x..)+)"', line):
                yield call[1], call[2], bytes.fromhex(text.replace("\\x", ""))


def starting_with(texts, *prefixes):
    return [text for text in texts if text.startswith(prefixes)]


def save_longest(name, texts):
    (out / name).write_bytes(max(texts, key=len))


def save_each_kind(name, texts):
    """Saves one line for each set of field names and words, so that messages which differ only in numbers appear once."""
    kinds = {re.sub(rb"\d+", b"", text): text for text in texts}
    if not kinds:
        sys.exit(f"found no message for {name}")
    for text in kinds.values():
        json.loads(text)
    (out / name).write_bytes(b"".join(text + b"\n" for text in kinds.values()))


out.mkdir(exist_ok=True)
first, second, gateway = (list(read_calls(name)) for name in "abg")

in_tls = [text[4:] for _, fd, text in first + second if fd == "-1"]
save_longest("member_status.json", starting_with(in_tls, b'{"view"'))
save_longest("member_changes.json", starting_with(in_tls, b'{"format"'))
save_longest("member_sessions.json", starting_with(in_tls, b'{"nodes"'))
save_each_kind("member_calls.jsonl", starting_with(in_tls, b'"Status', b'"Changes', b'"Sessions', b'{"Adopt', b'{"WithNodeList'))

texts = [text for _, _, text in first]
save_longest("handover.json", starting_with(texts, b'{"settings"'))
save_longest("memory.json", [text.partition(b"=")[2] for text in starting_with(texts, b"PGBALANCER_FORMER_MEMORY=")])
link = {fd for call, fd, text in first if call == "sendto" and text.startswith((b'{"Membership"', b'{"SessionCommand"'))}
save_each_kind("upgrade.jsonl", [text for _, fd, text in first if fd in link])

texts = [text for _, _, text in gateway]
datagrams = [text[:-SIGNATURE_BYTES] for call, _, text in gateway if call == "sendmsg"]
save_longest("gateway.bin", [text for text in datagrams if b"TLSv1.3" in text and b"invoices" in text])
save_each_kind("cluster_requests.jsonl", [found[0] for text in datagrams if (found := re.search(rb'\{"(Http|Console)".*', text))])
save_each_kind("console_answers.jsonl", starting_with(texts, b'{"Rows"'))
save_longest("cluster_settings.json", starting_with(texts, b'{"cluster":"billing"'))
save_longest("inboxes.json", [text for text in starting_with(texts, b'{"directory"') if b'"billing"' in text])
