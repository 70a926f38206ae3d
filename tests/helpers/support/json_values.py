"""Values with the fields `n` and `a.b`: long stretches of one kind, and now and then one that misleads readers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from random import Random

NUMBERS = [
    *(b"0", b"-0", b"1.0", b"1e2", b"0.1", b"1e-400", b"1e300", b"null", b'"12.50"', b'"-3"', b'"+1.5"', b'"1E-8"'),
    *(b"%d" % number for number in (2**53 + 1, 2**63 - 1, -(2**63), 2**63, 10**38 - 1, 10**38)),
    *(b'"0.%s"' % (b"1" * digits) for digits in (24, 25)),
    *(
        b"true",
        b"NaN",
        b"-Infinity",
        b"1e999",
        b'"NaN"',
        b'""',
        b'"1.5\\n"',
        b'" 1"',
        b'"\\u0661"',
        b"[1]",
        b'{"n": 1}',
    ),
]
ODD = [
    *(b'{"n": %s}' % number for number in NUMBERS),
    *(b"", b" \n", b"null", b"7", b"[]", b'{"n": 1}{"n": 2}', b'{"n": 1}\n{"n": 2}', b"{} null {}", b"{}\x00}"),
    *(b'{"n":', b"1}", b'{"x": [{}', b"{}]}", b'{"x": "}', b'{"}', b'\xef\xbb\xbf{"n": 1}', b'{"n": 1, "x": "\xff"}'),
    *(b'{\r\n  "n": 3,\n  "x": [\n{}\n]\n}\n', b' {"n": 4}', b'{"n": 1, "n": 2}', b'{"\\u006e": 5}', b"{}"),
    *(b'{"a": {"b": 1}}', b'{"a.b": 0.5}', b'{"n": 1, "x": NaN}', b'{"n": 1, "x": Inf}', b'{"n": 1, "x": -NaN}'),
    *(b'{"n": 1, "x": "\\udc00"}', b'{"n": 1, "x": 1e999}', b'{"n": 1, "x": "} null"}'),
]
KINDS: list[Callable[[Random], bytes]] = [
    lambda random: b"%d" % random.randrange(-99, 99),
    lambda random: b"%d" % random.randrange(2**62, 2**63),
    lambda random: b"%d" % random.randrange(2**51, 2**52),
    lambda random: b"%r" % random.uniform(-9, 9),
    lambda random: random.choice([b"20", b"20.5"]),
    lambda random: b'"%d.%02d"' % (random.randrange(-99, 99), random.randrange(100)),
]


def values_of(random: Random, count: int) -> Iterator[tuple[int, bytes]]:
    """Yield numbered values."""
    kind, other, odd = random.choice(KINDS), random.choice(KINDS), random.choice([0, 0, 0.002, 0.1])
    for at in range(count):
        rest = b', "a.b": ' + other(random) if at % 3 else b""
        yield at, random.choice(ODD) if random.random() < odd else b'{"n": %s%s}' % (kind(random), rest)
