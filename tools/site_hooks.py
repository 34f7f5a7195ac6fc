"""Converts the repository's pages into pages of the site.

Pages are written so that they read well as they lie in the repository. Three things differ on the
site: a link that leaves ``docs/`` leads to the repository's address; what stands between
``<!-- tabs -->`` and ``<!-- end of tabs -->`` becomes tabs, one for each line in bold alone; the
marks that say how a block is tested are left out. The navigation is what the tables of
``docs/index.md`` list, so there is one list of pages. So is ``llms.txt``, the site's index for
language models. Called by mkdocs, see ``mkdocs.yml``.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Any

LINK = re.compile(r"(?<=\]\()(?![a-z]+:|#)([^)\s#]+)(#[^)\s]*)?(?=\))")
FENCED = re.compile(r"(^ *```.*?^ *```$)", re.DOTALL | re.MULTILINE)
TABS = re.compile(r"^<!-- tabs -->\n(.*?)^<!-- end of tabs -->$", re.DOTALL | re.MULTILINE)
TAB = re.compile(r"^\*\*([^*\n]+)\*\*$", re.MULTILINE)
MARK = re.compile(
    r"^<!-- (?:run|save|from|config|tested|output|illustration)\b.*?-->\n", re.MULTILINE
)
SECTION = re.compile(r"^## (.+)$", re.MULTILINE)
ROW = re.compile(r"^\| (.*) \| \[([^\]]+)\]\((?!\.\./)([\w/.-]+)\) \|$", re.MULTILINE)
REDIRECT = """\
<!doctype html>
<meta charset="utf-8">
<title>Moved</title>
<meta http-equiv="refresh" content="0; url={url}">
<a href="{url}">This page has moved.</a>
"""


def on_config(config: Any, **_: Any) -> Any:
    """Give mkdocs the navigation."""
    docs = Path(config["docs_dir"])
    config["nav"] = navigation((docs / "index.md").read_text("utf-8"))
    return config


def on_post_build(config: Any, **_: Any) -> None:
    """Write the files for language models, and a redirect for each moved page."""
    write_for_models(Path(config["docs_dir"]), Path(config["site_dir"]), config)
    for old, new in config["extra"]["moved"].items():
        if new.startswith("../"):
            url = f"{config['extra']['source']}/blob/main/{new.removeprefix('../')}"
        else:
            url = "../" * old.count("/") + new.replace(".md", ".html")
        path = Path(config["site_dir"], old).with_suffix(".html")
        path.parent.mkdir(exist_ok=True)
        path.write_text(REDIRECT.format(url=url), encoding="utf-8")


def write_for_models(docs: Path, site: Path, config: Any) -> None:
    """Write ``llms.txt``, and beside each page that it lists the page's Markdown."""
    _, *parts = SECTION.split((docs / "index.md").read_text("utf-8"))
    lines = [f"# {config['site_name']}", "", f"> {config['site_description']}"]
    for title, content in zip(parts[::2], parts[1::2], strict=True):
        if rows := ROW.findall(content):
            lines += ["", f"## {title}", ""]
        for topic, name, path in rows:
            lines.append(f"- [{name}]({path}): {topic}")
            text = published((docs / path).read_text("utf-8"), path, config["extra"]["source"])
            (site / path).write_text(text, encoding="utf-8")
    (site / "llms.txt").write_text("\n".join(lines) + "\n", encoding="utf-8")


def navigation(index: str) -> list[Any]:
    """Return the navigation: a section for each heading above a table of pages."""
    _, *parts = SECTION.split(index)
    sections: list[Any] = [{"Home": "index.md"}]
    for title, content in zip(parts[::2], parts[1::2], strict=True):
        pages: list[Any] = [{name: path} for _, name, path in ROW.findall(content)]
        if pages:
            sections.append({title: pages})
    return sections


def on_page_markdown(markdown: str, page: Any, config: Any, **_: Any) -> str:
    """Return a page's text as the site has it; mkdocs calls this for every page."""
    return TABS.sub(as_tabs, published(markdown, page.file.src_uri, config["extra"]["source"]))


def published(markdown: str, page: str, source: str) -> str:
    """Return a page without its test marks, and with links that work outside the repository."""
    parts = FENCED.split(markdown)
    parts[::2] = [lead_out(part, page, source) for part in parts[::2]]
    return MARK.sub("", "".join(parts))


def lead_out(text: str, page: str, source: str) -> str:
    """Return the text with its links out of ``docs/`` pointing to the repository."""

    def led(link: re.Match[str]) -> str:
        path = posixpath.normpath(posixpath.join("docs", posixpath.dirname(page), link[1]))
        if path.startswith("docs/"):
            return link[0]
        kind = "blob" if posixpath.splitext(path)[1] else "tree"
        return f"{source}/{kind}/main/{path}{link[2] or ''}"

    return LINK.sub(led, text)


def as_tabs(found: re.Match[str]) -> str:
    """Return what stands between the marks as tabs, one for each line in bold."""
    _, *parts = TAB.split(found[1])
    lines: list[str] = []
    for name, content in zip(parts[::2], parts[1::2], strict=True):
        lines += [f'=== "{name}"', ""]
        lines += [f"    {line}" if line else "" for line in content.strip("\n").splitlines()]
        lines.append("")
    return "\n".join(lines)
