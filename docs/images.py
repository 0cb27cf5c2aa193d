#!/usr/bin/env python3
"""Generates the SVG diagrams and charts in docs/src/images.

    docs/images.py            rewrites the images
    docs/images.py --check    fails if an image is out of date

A chart is drawn from the table that follows its image in benchmarks.md, so both show the same data.
"""

import re
import sys
from html import escape
from pathlib import Path

SOURCE = Path(__file__).resolve().parent / "src"
WIDTH = 720
INK, MUTED, BLUE, AMBER, GREY = "#1f2933", "#616e7c", "#dcebfa", "#fdf0cf", "#f1f3f5"
SERIES = ["#2f74b5", "#9aa5b1", "#e0a030", "#5ba67d"]


def svg(height, parts):
    """Wraps the parts in a white canvas, which keeps them readable in dark themes."""
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" '
            f'width="{WIDTH}" font-family="Helvetica, Arial, sans-serif" font-size="14">',
            '<marker id="tip" viewBox="0 0 10 10" refX="10" refY="5" markerWidth="7" '
            'markerHeight="7" orient="auto-start-reverse">'
            f'<path d="M0 0L10 5L0 10z" fill="{INK}"/></marker>',
            f'<rect width="{WIDTH}" height="{height}" rx="6" fill="white"/>',
            *parts,
            "</svg>\n",
        ]
    )


def text(x, y, content, anchor="middle", color=INK, weight="normal"):
    return (
        f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}" fill="{color}" '
        f'font-weight="{weight}">{escape(content)}</text>'
    )


def rect(x, y, width, height, fill, stroke="none"):
    return (
        f'<rect x="{x:g}" y="{y:g}" width="{width:g}" height="{height:g}" rx="3" '
        f'fill="{fill}" stroke="{stroke}"/>'
    )


def box(x, y, width, height, fill, title, *details):
    first = y + height / 2 + 5 - 9 * len(details)
    parts = [rect(x, y, width, height, fill, MUTED), text(x + width / 2, first, title, weight="bold")]
    parts += [text(x + width / 2, first + 18 * (i + 1), line) for i, line in enumerate(details)]
    return "\n".join(parts)


def arrow(x1, y1, x2, y2, both=False):
    start = ' marker-start="url(#tip)"' if both else ""
    return f'<path d="M{x1:g} {y1:g}L{x2:g} {y2:g}" stroke="{INK}" marker-end="url(#tip)"{start}/>'


def sequence(actors, steps):
    """Draws a sequence diagram. A step is `(from, to, label)` or, for a note, `(actor, label)`."""
    columns = [115 + i * (WIDTH - 230) / (len(actors) - 1) for i in range(len(actors))]
    height = 72 + 36 * len(steps)
    parts = []
    for x, actor in zip(columns, actors):
        parts.append(f'<path d="M{x:g} 40V{height - 10}" stroke="#cbd2d9"/>')
        parts.append(box(x - 75, 12, 150, 32, BLUE, actor))
    for i, (*ends, label) in enumerate(steps):
        y, x, width = 80 + 36 * i, columns[ends[0]], 6.6 * len(label) + 16
        if len(ends) == 1:
            parts += [rect(x - width / 2, y - 20, width, 26, AMBER), text(x, y - 2, label)]
        else:
            middle = (x + columns[ends[1]]) / 2
            parts += [rect(middle - width / 2 + 8, y - 21, width - 16, 19, "white")]
            parts += [text(middle, y - 7, label), arrow(x, y, columns[ends[1]], y)]
    return svg(height, parts)


def overview():
    parts = []
    for name, x, y, role in [("A", 255, 12, "leader"), ("B", 15, 196, "follower"), ("C", 495, 196, "follower")]:
        parts += [
            rect(x, y, 210, 140, GREY, MUTED),
            text(x + 105, y + 20, f"Process {name}", color=MUTED),
            box(x + 12, y + 30, 186, 34, AMBER, "Your application"),
            box(x + 12, y + 72, 186, 56, BLUE, "Smalti", f"Raft {role}"),
        ]
    parts += [
        arrow(253, 112, 140, 194, both=True),
        arrow(467, 112, 580, 194, both=True),
        arrow(227, 296, 493, 296, both=True),
        text(360, 218, "Direct QUIC connections", weight="bold"),
        text(360, 238, "gossip, pub/sub, RPC, Raft"),
    ]
    return svg(348, parts)


def cluster():
    parts = [
        rect(12, 12, 500, 240, GREY, MUTED),
        text(26, 34, "Members of one group", anchor="start", color=MUTED),
        box(187, 46, 150, 70, BLUE, "Writer", "voter and leader", "bootstrap peer"),
        box(26, 168, 148, 70, BLUE, "Writer", "voter", "bootstrap peer"),
        box(188, 168, 148, 70, BLUE, "Writer", "voter", "bootstrap peer"),
        box(350, 168, 148, 70, "white", "Reader", "replica", "no vote"),
        box(598, 46, 110, 70, AMBER, "Client", "no replica", "no vote"),
        arrow(215, 118, 110, 166),
        arrow(262, 118, 262, 166),
        arrow(309, 118, 414, 166),
        text(410, 142, "Raft log"),
        arrow(596, 81, 339, 81),
        text(425, 73, "reads and writes"),
    ]
    return svg(264, parts)


def architecture():
    protocols = ["discovery", "messaging", "consensus", "collections"]
    parts = [
        box(15, 12, 335, 62, AMBER, "smalti", "tokio, QUIC, files, mDNS, DHT"),
        box(370, 12, 335, 62, AMBER, "smalti-sim", "turmoil, simulated network and disks"),
        arrow(182, 74, 182, 110),
        arrow(537, 74, 537, 110),
        text(360, 97, "implement the runtime traits", color=MUTED),
        box(15, 110, 690, 62, BLUE, "smalti-core", "runtime traits, async workers, public handles"),
        arrow(360, 172, 360, 208),
        text(372, 195, "drives", "start", MUTED),
        rect(15, 208, 690, 140, GREY, MUTED),
        text(360, 231, "Sans-IO state machines: no clock, no I/O, no async runtime", color=MUTED),
        *(box(27 + 169 * i, 244, 159, 40, "white", f"smalti-{it}") for i, it in enumerate(protocols)),
        box(27, 294, 666, 42, "white", "smalti-base: ids, time, wire format, values"),
    ]
    return svg(360, parts)


def write():
    return sequence(
        ["Application", "Leader", "Followers"],
        [
            (0, 1, "execute(command)"),
            (1, "append to the log"),
            (1, 2, "replicate the entry"),
            (1, "sync to disk, if durable"),
            (2, "append, and sync if durable"),
            (2, 1, "acknowledge"),
            (1, "a majority has the entry: commit and apply"),
            (1, 0, "Ok(output)"),
            (1, 2, "new commit index"),
            (2, "apply"),
        ],
    )


def creation():
    return sequence(
        ["First member", "Bootstrap peers", "Later member"],
        [
            (0, 1, "does the group exist?"),
            (1, 0, "no, from a quorum"),
            (0, 1, "reserve the creation"),
            (1, 0, "accepted by a quorum"),
            (0, "write the genesis entry"),
            (0, 1, "register the group"),
            (1, 0, "confirmed by a quorum"),
            (0, "accept commands"),
            (2, 1, "does the group exist?"),
            (1, 2, "yes"),
            (2, 0, "join as a learner, catch up, become a voter"),
        ],
    )


def failover():
    return sequence(
        ["A (leader)", "B", "C"],
        [
            (0, 1, "ping, every 250 ms"),
            (0, "crash"),
            (1, "failure detector suspects A"),
            (2, "failure detector suspects A"),
            (1, 2, "pre-vote"),
            (2, 1, "granted"),
            (1, 2, "request a vote for the next term"),
            (2, 1, "granted"),
            (1, "B is the leader"),
            (1, 2, "replicate a no-op entry"),
            (2, 1, "retry pending commands"),
            (1, 2, "replicate the commands"),
            (2, 1, "acknowledge"),
            (1, "commit; each command is applied once"),
        ],
    )


def recovery():
    """Draws the questions that select the command for a group that cannot serve."""
    rows = [
        ("Does smalti inspect report a conflict?", "smalti group resolve", "loses the writes of one side"),
        ("Can most voters return with their data?", "Restart or reconnect them", "loses nothing"),
        ("Does any member still have the data?", "smalti group recover", "loses writes that only the lost nodes had"),
        ("Do you have a backup?", "smalti group restore", "loses the writes since the backup"),
    ]
    parts = []
    for i, (question, *action) in enumerate(rows):
        y = 12 + 84 * i
        parts += [box(15, y, 320, 52, BLUE, question), box(405, y, 300, 52, AMBER, *action)]
        parts += [arrow(335, y + 26, 405, y + 26), text(368, y + 19, "yes")]
        parts += [arrow(175, y + 52, 175, y + 84), text(185, y + 72, "no", "start")]
    parts.append(box(15, 12 + 84 * len(rows), 320, 52, AMBER, "smalti group create", "starts empty"))
    return svg(76 + 84 * len(rows), parts)


def chart(title, table):
    """Draws one group of bars for each row of a Markdown table, and one bar for each column."""
    header, _, *rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in table]
    number = lambda cell: float(cell.replace(",", ""))
    largest = max(number(cell) for row in rows for cell in row[1:])
    parts, x, y = [text(15, 26, title, "start", weight="bold")], 15, 70
    for color, name in zip(SERIES, header[1:]):
        name = re.sub(r" \(.*\)", "", name)
        parts += [rect(x, 41, 12, 12, color), text(x + 18, 52, name, "start")]
        x += 7 * len(name) + 42
    for label, *cells in rows:
        parts.append(text(205, y + 10 * len(cells) + 4, label.replace("`", ""), "end"))
        for color, cell in zip(SERIES, cells):
            length = max(1, round(420 * number(cell) / largest))
            parts += [rect(215, y, length, 17, color), text(221 + length, y + 14, cell, "start")]
            y += 20
        y += 12
    return svg(y, parts)


def main():
    if sys.argv[1:] not in ([], ["--check"]):
        sys.exit(__doc__)
    drawings = (overview, cluster, architecture, write, creation, failover, recovery)
    images = {draw.__name__: draw() for draw in drawings}
    page = (SOURCE / "benchmarks.md").read_text()
    for title, name, table in re.findall(r"!\[(.*)\]\(images/(.*)\.svg\)\n\n((?:\|.*\n)+)", page):
        images[name] = chart(title, table.splitlines())
    for name, image in images.items():
        file = SOURCE / "images" / f"{name}.svg"
        if not sys.argv[1:]:
            file.write_text(image)
        elif not file.exists() or file.read_text() != image:
            sys.exit(f"{file} is out of date; run docs/images.py")


main()
