"""Builds the pages that SUMMARY.md lists with mdBook. `.ci/site` runs this.

mdBook needs all pages in one directory, so they are copied there, and their links are adjusted. The subsections
between `<!-- tabs -->` and `<!-- /tabs -->` are marked for tabs.js, which shows one language at a time.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from urllib.parse import urlsplit

SITE = Path(__file__).resolve().parent
DOCS = SITE.parent
ROOT = DOCS.parent.parent
SUMMARY = DOCS / "SUMMARY.md"
SOURCE_URL = os.environ.get("SOURCE_URL")

# The alternatives before the last one skip code, which may look like a link.
LINK = re.compile(r"```.*?```|`[^`]*`|(?P<label>!?\[(?P<text>[^\[\]]*)\])\((?P<target>[^)\s]+)\)", re.DOTALL)
HEADING = re.compile(r"(?P<level>#+) (?P<title>.+)")


def main(output: Path) -> None:
    pages = {(DOCS / link["target"]).resolve() for link in LINK.finditer(SUMMARY.read_text()) if link["target"]}
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    with tempfile.TemporaryDirectory() as book:
        shutil.copytree(SITE, book, dirs_exist_ok=True)
        for page in [SUMMARY, *pages]:
            stage(page, pages, Path(book, "src"))
        subprocess.run(["mdbook-mermaid", "install", book], check=True, stderr=subprocess.DEVNULL)
        # That has also configured a start script, which fails with this version of mdBook. site.js replaces it.
        shutil.copy(SITE / "book.toml", book)
        environment = os.environ | {"MDBOOK_BOOK__TITLE": f"Synod {version}", "MDBOOK_LOG": "warn"}
        subprocess.run(["mdbook", "build", book, "--dest-dir", output], check=True, env=environment)
    print(f"{len(pages)} pages: {output / 'index.html'}")


def site_path(file: Path) -> Path:
    """Return a file's path in the site: this directory is its root, and a README is the index of its directory."""
    path = file.relative_to(DOCS if file.is_relative_to(DOCS) else ROOT)
    return path.with_name("index.md") if path.name == "README.md" else path


def stage(page: Path, pages: set[Path], source: Path) -> None:
    """Copy a page and its images into the book's source directory."""

    def destination(file: Path) -> Path:
        path = source / site_path(file)
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def adjust(link: re.Match[str]) -> str:
        url = urlsplit(link["target"] or "")
        if url.scheme or not url.path:
            return link[0]
        file = (page.parent / url.path).resolve()
        anchor = url.fragment and f"#{url.fragment}"
        if not file.exists():
            sys.exit(f"{page}: broken link: {link['target']}")
        if file / "README.md" in pages:
            file /= "README.md"
        if link[0].startswith("!"):
            shutil.copy(file, destination(file))
        elif file not in pages:
            return f"{link['label']}({SOURCE_URL}/{file.relative_to(ROOT)}{anchor})" if SOURCE_URL else link["text"]
        return f"{link['label']}({os.path.relpath(site_path(file), site_path(page).parent)}{anchor})"

    destination(page).write_text(mark_tabs(LINK.sub(adjust, page.read_text())))


def mark_tabs(page: str) -> str:
    """Put each set of tabs into a `div`, and add the title of its section to the heading of each tab.

    The longer headings give each tab an anchor that does not depend on its position, and tell search results apart.
    """
    lines = []
    section = ""
    is_in_code = is_in_tabs = False
    for line in page.splitlines():
        if line.startswith("```"):
            is_in_code = not is_in_code
        heading = None if is_in_code else HEADING.fullmatch(line)
        if line == "<!-- tabs -->":
            is_in_tabs, line = True, '<div class="tabs">'
        elif line == "<!-- /tabs -->":
            is_in_tabs, line = False, "</div>"
        elif heading and is_in_tabs:
            line = f"{heading['level']} {heading['title']}: {section}"
        elif heading:
            section = heading["title"]
        lines.append(line)
    return "\n".join(lines) + "\n"


main(Path(sys.argv[1]).resolve())
