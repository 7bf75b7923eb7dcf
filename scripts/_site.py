"""Prepares build/manual, from which `scripts/docs` lets the site generator build the manual.

The pages are written to be read in the repository, so they link to examples, deployment files and source
code. Each such file becomes a page of the site, and the link is redirected to it.

`--check` prepares nothing, and exits 1 if the signatures in the built site are incomplete.
"""

import html
import inspect
import json
import os
import pydoc
import re
import shutil
import sys
from pathlib import Path

import neumann
import neumann.contrib
from scripts._reference import CONSTRUCTED, public_members, python_topics, shown_signature

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
BUILD = ROOT / "build/manual"
PAGES = BUILD / "docs"

_LINK = re.compile(r"(?ms)^```.*?^```$|\]\((?!https?:)(?P<target>[^)#\s]+)")
"""The path of a relative link. A code block matches as a whole, so that nothing in it counts as a link."""
_SOURCE_LINK = re.compile(r"\[`(neumann[\w.]+)`\]\(\S+\.py\)")
"""A link of reference/python.md from a public name to its source file."""
_RENDERED_SIGNATURE = re.compile(r'(?s)<div class="[^"]*doc-signature.*?</div>')
_CONSTANT_AS_DEFAULT = re.compile(r"= ?([\w.]*\b_?[A-Z][A-Z\d_]+)\b")
_NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n"


def prepare() -> None:
    if BUILD.exists():
        shutil.rmtree(BUILD)
    PAGES.mkdir(parents=True)
    shutil.copy(DOCS / "mkdocs.yml", BUILD)
    shutil.copy(DOCS / "site.css", PAGES)

    pages = [add_page(page) for page in (*ROOT.glob("*.md"), *DOCS.rglob("*.md"))]
    pages += [add_python_topic(title, names) for title, names in python_topics().items()]
    (BUILD / "defaults.json").write_text(json.dumps(public_defaults()))  # for _site_extension.py

    # Every page must appear in the navigation.
    navigation = (DOCS / "mkdocs.yml").read_text().split()
    for page in pages:
        if str(page.relative_to(PAGES)) not in navigation:
            sys.exit(f"scripts/docs: add {page.relative_to(PAGES)} to `nav` in docs/mkdocs.yml")


def add_page(source: Path) -> Path:
    """Add a file or directory to the site, with everything that it links to. Return its path there."""
    page = destination(source)
    if page.exists():
        return page

    page.parent.mkdir(parents=True, exist_ok=True)
    if page.suffix != ".md":
        shutil.copy(source, page)
        return page

    def redirect(link: re.Match[str]) -> str:
        if link["target"] is None:
            return link[0]
        target = (source.parent / link["target"]).resolve()
        if not target.exists():
            sys.exit(f"{source.relative_to(ROOT)}: the link to {link['target']} leads to no file")
        return "](" + os.path.relpath(add_page(target), page.parent)

    page.touch()  # ends the recursion where two pages link to each other
    page.write_text(_LINK.sub(redirect, as_markdown(source)))
    return page


def destination(source: Path) -> Path:
    """Return the path in the site for a file or directory of the repository."""
    if source == ROOT / "README.md":
        return PAGES / "index.md"
    if source.is_relative_to(DOCS):
        path = PAGES / source.relative_to(DOCS)
    else:
        path = PAGES / "files" / source.relative_to(ROOT)
    return path if path.suffix in (".md", ".png") else path.with_name(f"{path.name}.md")


def as_markdown(source: Path) -> str:
    """Return the text of a page, the listing of a directory, or any other file as a code block."""
    if source == DOCS / "reference/python.md":
        # Link each name to its rendered docstring, and not to its source file.
        return _SOURCE_LINK.sub(r"[`\1`][\1]", source.read_text())
    if source.suffix == ".md":
        return from_github_dialect(source.read_text())

    if source.is_dir():
        names = sorted(path.name for path in source.iterdir() if path.name != "__pycache__")
        body = "\n".join(f"- [`{name}`]({source.name}/{name})" for name in names)
    else:
        body = f"```{source.suffix.lstrip('.') or 'text'}\n{source.read_text()}```"
    return f"{_NOT_SEARCHED}# `{source.relative_to(ROOT)}`\n\n{body}\n"


def from_github_dialect(text: str) -> str:
    """Remove what GitHub hides, but the site generator would show.

    That is the label of a code block, and the backslash before a pipe in inline code.
    """
    text = re.sub(r"(?m)^(```\w+) .+", r"\1", text)
    return re.sub(r"`[^`\n]+`", lambda code: code[0].replace(r"\|", "|"), text)


def add_python_topic(title: str, names: list[str]) -> Path:
    """Write a page on which mkdocstrings renders the docstrings of these public names."""
    lines = [f"# {title}"]
    if title == "Frameworks":  # The package's docstring warns of pickle.
        lines += ["", inspect.getdoc(neumann.contrib)]
    for name in names:
        lines += ["", f"::: {name}", f"    options: {json.dumps(rendering_options(name))}"]

    page = PAGES / "reference/python" / f"{title.lower().replace(' ', '-')}.md"
    page.parent.mkdir(exist_ok=True)
    page.write_text("\n".join(lines) + "\n")
    return page


def rendering_options(name: str) -> dict[str, object]:
    """Return the options of mkdocstrings for a public name, which choose the members of a class."""
    value = pydoc.locate(name)
    if not inspect.isclass(value):
        return {}

    members = rendered_members(value)
    return {
        "members": members,
        "inherited_members": members,
        "show_if_no_docstring": True,
        "merge_init_into_class": name in CONSTRUCTED,
    }


def rendered_members(cls: type) -> list[str]:
    """Return the names of the members that the site shows for a class."""
    # The methods of these classes are called by their framework, which documents them.
    if cls.__module__.startswith("neumann.contrib."):
        return []

    # The subclasses of Store would repeat all its methods.
    is_store = issubclass(cls, neumann.Store)
    return [name for name in public_members(cls) if not is_store or name in vars(cls)]


def public_defaults() -> dict[str, dict[str, str]]:
    """Return the defaults of each rendered function as text, by the path of its definition and by name."""
    values = [pydoc.locate(name) for names in python_topics().values() for name in names]
    members = [
        getattr(cls, name, None) for cls in filter(inspect.isclass, values) for name in rendered_members(cls)
    ]
    constructors = [pydoc.locate(name).__init__ for name in CONSTRUCTED]

    defaults = {}
    for function in filter(inspect.isfunction, (*values, *members, *constructors)):
        defaults[f"{function.__module__}.{function.__qualname__}"] = {
            name: repr(parameter.default)
            for name, parameter in shown_signature(function).parameters.items()
            if parameter.default is not parameter.empty
        }
    return defaults


def check_signatures() -> None:
    """Exit if the built site lacks a constructor's signature, or shows a constant's name as a default."""
    pages = "".join(page.read_text() for page in BUILD.glob("site/reference/python/*/index.html"))
    signatures = [
        html.unescape(re.sub(r"<[^>]+>", "", block)) for block in _RENDERED_SIGNATURE.findall(pages)
    ]

    called = {signature.partition("(")[0].strip() for signature in signatures if "(" in signature}
    if missing := [name for name in CONSTRUCTED if name.rpartition(".")[2] not in called]:
        sys.exit(f"scripts/docs: the site has no signature for {', '.join(missing)}")
    if constants := sorted(set(_CONSTANT_AS_DEFAULT.findall("\n".join(signatures)))):
        sys.exit(f"scripts/docs: the site shows the name, and not the value, of {', '.join(constants)}")


if __name__ == "__main__":
    if sys.argv[1:] == ["--check"]:
        check_signatures()
    else:
        prepare()
