"""What a case consists of, and the steps that many cases share."""
import dataclasses
from collections.abc import Callable
from functools import partial

READ = "SELECT name FROM items WHERE id = $1"
READS, LOGINS = 200, 50


@dataclasses.dataclass
class Case:
    """`steps` is a generator that gets an instance which is not started yet, and the size."""
    title: str
    usual: int
    steps: Callable


@dataclasses.dataclass
class Step:
    """A flat step does the same work at both sizes, so its cost should not grow."""
    title: str
    action: Callable
    is_flat: bool = False


def each(pattern, count):
    """Returns copies of a pattern, in which # is 1, 2 and so on."""
    return [pattern.replace("#", str(number)) for number in range(1, count + 1)]


def listed(pattern, count, separator=", "):
    return separator.join(each(pattern, count))


def reads(session, text=READ):
    return Step(f"then {READS} reads", partial(session.run, "extended", [(text, key) for key in range(READS)]), is_flat=True)


def logins(instance, **startup):
    def log_in():
        for key in range(LOGINS):
            session = instance.connect(**startup)
            session.run("simple", [(READ, key)])
            session.close()

    return Step(f"then {LOGINS} logins", log_in, is_flat=True)


def calls(instance, requests):
    """Returns a step for each of these requests of `Instance.call`."""
    return [Step(request, partial(instance.call, request)) for request in requests]
