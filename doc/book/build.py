"""build.py DIRECTORY: collects the pages in DIRECTORY/src, runs mdBook, and checks the links of the HTML.

The links of a page are written for the repository. mdBook reads only one directory, so the copies get other links.
"""
import html.parser
import os
import pathlib
import re
import shutil
import subprocess
import sys
import urllib.parse

HERE = pathlib.Path(__file__).resolve().parent
DOC, ROOT = HERE.parents[:2]
SOURCE_URL = os.environ.get("SOURCE_URL", ROOT.as_uri())
# Each file of the book, with its path there.
FILES = {
    ROOT / "README.md": "index.md",
    ROOT / "compat/quirks.md": "quirks.md",
    ROOT / ".github/SECURITY.md": "security-policy.md",
    **{path: str(path.relative_to(DOC)) for path in DOC.rglob("*") if path.suffix in (".md", ".svg", ".png", ".json")},
}
# Matches code, which stays unchanged, or the path of a relative link.
CODE_OR_PATH = re.compile(r"```.*?```|`[^`\n]*`|(?<=\]\()([^():#\s]+)(?=[#)])", re.S)


def with_book_links(page):
    """Returns the text of a page, with links that lead to the book's copy of a file, or else to the repository."""
    def replace(match):
        if not match[1]:
            return match[0]
        target = (page.parent / match[1]).resolve()
        # mdBook makes its sidebar of SUMMARY.md, but no page.
        if target in FILES and target.name != "SUMMARY.md":
            return os.path.relpath(FILES[target], pathlib.Path(FILES[page]).parent)
        if not target.exists():
            sys.exit(f"{page}: broken link {match[1]}")
        return f"{SOURCE_URL}/{target.relative_to(ROOT)}"

    return CODE_OR_PATH.sub(replace, page.read_text())


def build(directory):
    shutil.rmtree(directory, ignore_errors=True)
    shutil.copytree(HERE, directory)
    for source, name in FILES.items():
        copy = directory / "src" / name
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(with_book_links(source).encode() if source.suffix == ".md" else source.read_bytes())
    done = subprocess.run(["mdbook", "build", directory], stderr=subprocess.PIPE, text=True)
    # mdBook only warns of text such as <name>, which a browser would hide.
    if done.returncode or "WARN" in done.stderr:
        sys.exit(done.stderr)


class Page(html.parser.HTMLParser):
    """The anchors and the links of an HTML file."""

    def __init__(self, path):
        super().__init__()
        self.anchors, self.links = set(), []
        self.feed(path.read_text())

    def handle_starttag(self, tag, attributes):
        self.anchors.update(value for name, value in attributes if name == "id")
        self.links += [value for name, value in attributes if name in ("href", "src") and tag != "base"]


def problems(site):
    """Yields the pages that the built book lacks, and its broken links. Other sites are not asked."""
    files = set(site.rglob("*"))
    pages = {path: Page(path) for path in files if path.suffix == ".html"}
    for name in FILES.values():
        if name.endswith(".md") and name != "SUMMARY.md" and (site / name).with_suffix(".html") not in pages:
            yield f"{name}: missing in doc/SUMMARY.md"
    for path, page in pages.items():
        for link in page.links:
            url = urllib.parse.urlsplit(urllib.parse.unquote(link))
            target = (path.parent / url.path).resolve() if url.path else path
            exists = target in pages and url.fragment in pages[target].anchors if url.fragment else target in files
            if not exists and not url.scheme:
                yield f"{path.relative_to(site)}: broken link {link}"


if __name__ == "__main__":
    book = pathlib.Path(sys.argv[1]).resolve()
    build(book)
    if found := sorted(problems(book / "html")):
        sys.exit("\n".join(found))
    print(f"The book is at {(book / 'html/index.html').as_uri()}")
