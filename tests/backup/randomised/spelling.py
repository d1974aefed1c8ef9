"""Draws odd keys, and the ways in which clients write them in XML and in URLs."""

from urllib.parse import quote, quote_plus
from xml.sax.saxutils import escape

PIECES = ["a", "a", "b", "/", " ", "+", "%20", "%", "&", "&amp;", "<", "]]>", "?", "#", "=", "'", "ü", "鍵", "\t"]


def draw_keys(dice, count):
    """Some keys are what a wrong decoder would make of others."""
    keys = set()
    while len(keys) < count:
        key = "k" + "".join(dice.choices(PIECES, k=dice.randint(1, 4)))
        keys |= {key, key.replace(*dice.choice([(" ", "+"), ("+", " "), ("%20", " "), ("&amp;", "&")]))}
    return sorted(keys)[:count]


def xml_text(dice, text):
    """The text as one or two runs, each with entities, with character references or as CDATA."""

    def spell(run):
        cdata = "<![CDATA[" + run.replace("]]>", "]]]]><![CDATA[>") + "]]>"
        return dice.choice([escape(run), escape(run), "".join(f"&#{ord(it)};" for it in run), cdata])

    at = dice.randint(0, len(text))
    return spell(text[:at]) + spell(text[at:])


def xml_number(dice, number):
    """A spelling of the number, and whether it must be understood. Otherwise it must be refused."""
    if dice.random() < 0.7:
        return dice.choice([xml_text(dice, str(number)), f" {number}\n"]), True
    return dice.choice([f"{number // 10},{number % 10}00", f"{number}.5", f"{number} days", f"{number}e2"]), False


def copy_source(dice, bucket, key):
    return f"{bucket}/" + dice.choice([quote, quote_plus])(key, safe="/")
