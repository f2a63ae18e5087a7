"""The floor: a direct client that reuses its connections and names each repeated read, behind a savepoint in transactions."""
import collections
import hashlib
import io
import re
import struct

from traffic import Client, message, read_message

# The first group is text in which no literal is searched.
LITERAL = re.compile(rb"""(/\*.*?\*/|--[^\n]*|"[^"]*"|\bE'(?:[^'\\]|''|\\.)*')|'(?:[^']|'')*'|(?<![\w.$])\d+(?![\w.])""", re.S)
WRITE = re.compile(rb"\b(INSERT|UPDATE|DELETE|SHARE|INTO|nextval|setval)\b", re.I)
PAGING = re.compile(rb"\b(LIMIT|OFFSET|FETCH|DISTINCT ON|OVER)\b", re.I)
# A table and the columns of one of its unique keys.
KEYS = """SELECT relname, string_agg(attname, '|') FROM pg_index JOIN pg_class ON oid = indrelid
    JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY (indkey) WHERE indisunique GROUP BY indexrelid, relname"""
UNKNOWN, INT8, INT4 = 0, 20, 23


def split(text):
    """Returns the text with a zero byte for each literal, and the literals."""
    return LITERAL.sub(lambda found: found[1] or b"\0", text), [found[0] for found in LITERAL.finditer(text) if not found[1]]


def has_ties(reads, keys):
    """True if the rows may depend on the plan. Simpler than the rule of pgbalancer: only keys of the first table count."""
    text = reads[0].text.replace(b'"', b"")
    if not PAGING.search(text) or text.startswith(b"SELECT 1 "):
        return False
    limits = [re.search(rb"\bLIMIT (\d+)[\s;]*$", read.text, re.I) for read in reads]
    if all(limit and int(read.tags[0][7:-1]) < int(limit[1]) for read, limit in zip(reads, limits)):
        return False
    table = re.search(rb"\bFROM[\s(]+(?:\w+\.)?(\w+)", text, re.I)
    conditions, order = re.search(rb"\bFROM\b.*?(?:\bWHERE\b(.*?))?(?:\bORDER BY\b(.*))?$", text, re.I | re.S).groups(b"")
    fixed = {*re.findall(rb"(\w+)\s*=", conditions), *re.findall(rb"\w+", order)}
    return not any(table and name == table[1] and fixed >= set(columns) for name, *columns in keys)


def with_parameters(shape, rows):
    """Returns the body of a Parse message after its name, and the values of each row of literals. Constant literals stay."""
    text, *rest = shape.split(b"\0")
    types, values = [], [[] for _ in rows]
    for column, after in zip(zip(*rows), rest):
        if len(set(column)) == 1:
            text += column[0] + after
            continue
        types.append(UNKNOWN if not all(map(bytes.isdigit, column)) else INT4 if max(map(int, column)) < 2**31 else INT8)
        text += b"$%d" % len(types) + after
        for own, literal in zip(values, column):
            own.append(literal if literal.isdigit() else literal[1:-1].replace(b"''", b"'"))
    return text + struct.pack(f"!xh{len(types)}i", len(types), *types), values


def bind(values):
    """Returns the body of a Bind message after its names."""
    return struct.pack("!hh", 0, len(values)) + b"".join(struct.pack("!i", len(value)) + value for value in values) + b"\0\0"


class Floor(Client):
    def __init__(self, name, port):
        super().__init__(name, port)
        self.idle, self.simple, self.extended, self.unnamed = collections.defaultdict(list), {}, set(), None

    def choose_reads(self, steps, keys):
        """Decides from all later steps which reads get a name. `keys`: the rows of KEYS."""
        shapes = collections.defaultdict(list)
        for step in steps:
            if step.is_read and not step.is_named:
                is_simple = step.request.startswith(b"Q")
                shapes[is_simple, split(step.text)[0] if is_simple else step.text].append(step)
        for (is_simple, shape), reads in shapes.items():
            if len(reads) == 1 or WRITE.search(shape) or not re.search(rb"\bFROM\b", shape, re.I) or has_ties(reads, keys):
                continue
            if is_simple:
                statement, values = with_parameters(shape, [split(read.text)[1] for read in reads])
                self.simple |= {read.text: (statement, bind(own)) for read, own in zip(reads, values)}
            else:
                self.extended.add(shape)

    def connect(self, startup):
        return self.idle[startup].pop() if self.idle[startup] else super().connect(startup)

    def disconnect(self, session):
        if session.status == b"I":
            self.idle[session.startup].append(session)
        else:
            session.close()

    def run(self, session, step):
        if step.is_named:
            # The next user of the connection would give the same name to another statement.
            session.startup = None
        elif step.request.startswith(b"Q"):
            if step.text in self.simple:
                return self.run_named(session, *self.simple[step.text])
        elif step.text in self.extended:
            file, parts = io.BytesIO(step.request), {}
            while b"S" not in parts:
                parts.update([read_message(file)])
            self.unnamed = parts[b"P"][1:] if b"P" in parts else self.unnamed
            return self.run_named(session, self.unnamed, parts[b"B"][2:]) if b"B" in parts else []
        return session.run(step.request)

    def run_named(self, session, statement, values):
        request = execution(session, statement, values) if session.status == b"I" else b"".join([
            execution(session, b"SAVEPOINT floor\0\0\0", bind([])), execution(session, statement, values),
            execution(session, b"RELEASE floor\0\0\0", bind([]))])
        return [each for each in session.run(request + message(b"S")) if each[1] not in (b"SAVEPOINT\0", b"RELEASE\0")]


def execution(session, statement, values):
    name = hashlib.sha256(statement).hexdigest()[:20].encode() + b"\0"
    parse = b"" if name in session.names else message(b"P", name + statement)
    session.names.add(name)
    return parse + message(b"B", b"\0" + name + values) + message(b"D", b"P\0") + message(b"E", bytes(5))
