"""The manual's links and paths lead somewhere, its commands exist, its lists are whole, and it names no commit."""

import re
from functools import cache
from pathlib import Path

import click
import pytest
from dkv_harness.cli.main import verbs

from dkv.cli.main import program
from dkv.node.health import CODES
from tests.alerts.prometheus import ALERTS, RULES
from tests.paths import DOCS, ROOT
from tests.results_index import ENTRIES, kept_runs

MANUAL = [ROOT / "README.md", *sorted(ROOT.glob("*/docs/**/*.md"))]
INDEX = DOCS / "index.md"
RUNS = kept_runs(ROOT / "results")
PAGES = [*MANUAL, *sorted(ROOT.glob("results/*.md")), *sorted(page for run in RUNS for page in run.rglob("*.md"))]
TOPS = ("dkv", "harness", "loadtests", "tests")


def prose(page: Path) -> str:
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def anchors(page: Path) -> set[str]:
    """As GitHub makes them of headings."""
    headings = re.findall(r"^#+ (.*)", prose(page), flags=re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def resolves(page: Path, link: str) -> bool:
    path, _, anchor = link.partition("#")
    target = page.parent / path if path else page
    return target.exists() and (not anchor or anchor in anchors(target))


def broken_links(page: Path) -> list[str]:
    links = re.findall(r'(?:\]\(|src=")([^)"\s]+)', re.sub(r"`[^`\n]*`", "", prose(page)))
    return [link for link in links if "://" not in link and not resolves(page, link)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    assert broken_links(page) == []


def test_broken_links_are_found(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("# A `b`: c\n```\n# comment\n```\n[1](page.md#a-b-c) [2](#comment) [3](gone.md)\n")
    assert broken_links(page) == ["#comment", "gone.md"]


def test_the_readme_has_at_most_1100_words_and_35_links_with_its_pictures() -> None:
    """Words are counted as by ``wc -w``. A picture counts as a link."""
    text = (ROOT / "README.md").read_text()
    assert len(text.split()) <= 1100
    assert text.count("](") <= 35
    assert re.findall(r"!\[.+?\]\(dkv/docs/pictures/(\w+)\.png\)", text) == ["live", "locust", "report"]


def test_ci_installs_and_tests_with_the_readmes_first_two_commands() -> None:
    start, test, *_ = re.findall(r"^```sh\n(.*)\n```", (ROOT / "README.md").read_text(), flags=re.MULTILINE)
    (requirement,) = re.findall(r"pip install (.*?) && ", start)
    script = (ROOT / ".ci/run").read_text()
    assert re.search(rf"pip install .* {re.escape(requirement)}$", script, flags=re.MULTILINE)
    assert f'"${{as_user[@]}}" {test} ||' in script


def test_the_index_links_every_page_of_the_manual() -> None:
    linked = {(DOCS / link).resolve() for link in re.findall(r"\]\(([^)#]+)", prose(INDEX))}
    assert {page.resolve() for page in MANUAL} - linked == {(ROOT / "README.md").resolve(), INDEX.resolve()}


def test_the_harness_help_and_the_index_agree_on_which_tool_measures_what() -> None:
    table = re.findall(r"^\| \[`(\w+)`\]\S+ \| (.+) \|$", prose(INDEX), flags=re.MULTILINE)
    assert [tool for tool, _ in table] == ["locust", "measure", "bench", "compare"]
    assert re.findall(r"^ +(\w+)  +(.+)$", verbs.help or "", flags=re.MULTILINE) == table


def test_each_result_directory_in_the_repository_is_linked_from_the_manual() -> None:
    """The index of the runs links all of them, so it does not count."""
    used = {run for page in MANUAL for run in re.findall(r"\]\([./]*results/([^/)]+)/", page.read_text())}
    kept = {run.name for run in RUNS for name in ENTRIES if (run / name).exists()}
    assert kept
    assert kept - used == set()


COMMIT = re.compile(r"\bcommit `?[0-9a-f]{7,40}\b|\b(?=\w*[a-f])(?=\w*\d)(?:[0-9a-f]{7}|[0-9a-f]{40})\b")
"""A hash as git prints it. The identities and digests in sample output have other lengths."""


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: str(page.relative_to(ROOT)))
def test_no_manual_page_names_a_commit_hash(page: Path) -> None:
    assert COMMIT.findall(page.read_text()) == []


def test_the_commit_pattern_matches_commit_hashes_but_not_similar_text() -> None:
    text = f"dkv-0.1.0-d1bcc12, commit 0471521, {'a1' * 20}; n2.c8cac42e defaced seed 1480765, commit index"
    assert COMMIT.findall(text) == ["d1bcc12", "commit 0471521", "a1" * 20]


@cache
def source_paths() -> set[str]:
    """Each file and folder of the source by every ending of its path, since pages leave the first folders out."""
    paths = [path.relative_to(ROOT).parts for top in TOPS for path in (ROOT / top).rglob("*")]
    files = [parts for parts in paths if "__pycache__" not in parts and not ROOT.joinpath(*parts).is_dir()]
    whole = {parts[:end] for parts in files for end in range(1, len(parts) + 1)}
    return {"/".join(parts[begin:]) for parts in whole for begin in range(len(parts))}


def missing_sources(text: str) -> list[str]:
    """The Python files, paths from the root and modules to run that ``text`` names and the checkout lacks."""
    words = re.findall(r"`([\w./-]+)`", text)
    paths = [word for word in words if word.endswith(".py") or word.startswith(tuple(f"{top}/" for top in TOPS))]
    modules = re.findall(r"python -m ((?:tests|dkv|dkv_harness)\b[\w.]*)", text)
    known = source_paths() | {"syncobj.py"}  # of the library pysyncobj
    known |= set(re.findall(r"Save this as `([\w.]+)`", text))  # the reader's own files
    missing = [path for path in paths if path.rstrip("/") not in known]
    for module in modules:
        path = module.replace(".", "/")
        if not module.endswith(".NAME") and known.isdisjoint({f"{path}.py", f"{path}/__main__.py"}):
            missing.append(module)
    return missing


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: str(page.relative_to(ROOT)))
def test_source_paths_named_in_the_manual_exist(page: Path) -> None:
    assert missing_sources(page.read_text()) == []


def test_the_manual_check_detects_references_to_missing_source_files() -> None:
    there = "`raft/host.py` `host.py` `dkv/raft/` `nodes/n1/data/` `python -m tests.sim --seed 1`"
    gone = "`kv/host.py` `ost.py` `dkv/gone/` `python -m tests.gone`"
    assert missing_sources(f"{there} {gone}") == ["kv/host.py", "ost.py", "dkv/gone/", "tests.gone"]


COMMAND = re.compile(r"(?:^|^\$ |`|[|&] |\$\()(dkv(?:-harness)?) ([^`|&#()\n]+)", re.MULTILINE)
"""A command in code: at the start of a line or a span, after a pipe, or in a substitution."""


def wrong_word(command: click.Command, words: list[str]) -> str | None:
    """The first of ``words`` that is no subcommand or flag where it stands. Capitals are placeholders."""
    context, rest = click.Context(command), iter(words)
    for word in rest:
        if word == "--":
            break
        if re.match(r"--?[a-z]", word):
            options = [each for each in command.get_params(context) if isinstance(each, click.Option)]
            option = next((each for each in options if word in (*each.opts, *each.secondary_opts)), None)
            if option is None:
                return word
            if not option.is_flag:
                next(rest, None)
        elif isinstance(command, click.Group) and word.islower():
            command = command.get_command(context, word)
            if command is None:
                return word
    return None


def wrong_commands(text: str) -> list[str]:
    blocks = re.findall(r"^```\w*\n(.*?)^```", text.replace("\\\n", ""), flags=re.MULTILINE | re.DOTALL)
    spans = re.findall(r"`[^`\n]+`", text)
    found = COMMAND.findall(re.sub(r"'[^'\n]*'", "TEXT", "\n".join([*blocks, *spans])))
    wrong = [(name, wrong_word(program if name == "dkv" else verbs, rest.split())) for name, rest in found]
    return [f"{name} {word}" for name, word in wrong if word]


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: str(page.relative_to(ROOT)))
def test_commands_and_flags_named_in_the_manual_exist(page: Path) -> None:
    assert wrong_commands(page.read_text()) == []


def test_the_manual_check_detects_unknown_commands_and_flags() -> None:
    right = "`dkv COMMAND --help` `dkv lock a -- ls -l` `dkv-harness -o json up 3 --node-command 'x --y'`"
    wrong = "`dkv --nodes URL`\n```sh\ndkv shards sett\ncat a | dkv-harness check \\\n  --pag b\n```"
    assert wrong_commands(f"{right} {wrong}") == ["dkv sett", "dkv-harness --pag", "dkv --nodes"]


@pytest.mark.parametrize("alert", sorted(ALERTS))
def test_each_alert_rule_and_the_monitoring_page_link_to_the_same_runbook(alert: str) -> None:
    rule = RULES.partition(f"- alert: {alert}\n")[2].partition("- alert:")[0]
    (link,) = re.findall(r"runbook_url: dkv/docs/(\S+)", rule)
    assert f"[{alert}]({link})" in prose(DOCS / "monitoring.md")


def test_the_ci_examples_in_the_manual_match_the_real_workflow() -> None:
    page, workflow = (ROOT / "harness/docs/ci.md").read_text(), (ROOT / ".github/workflows/ci.yml").read_text()
    chaos, load, *_ = re.findall(r"^```\w+\n(.*?)^```", page, flags=re.MULTILINE | re.DOTALL)
    assert chaos in workflow
    assert " ".join(load.split()) in " ".join(workflow.split())


def test_each_trouble_code_is_explained_in_the_operations_page() -> None:
    table = prose(DOCS / "operations.md").partition("# Troubles")[2]
    assert [code for code in CODES if f"`{code}`" not in table] == []


def test_the_manual_lists_every_command_and_setting() -> None:
    context, commands, settings = click.Context(program), prose(DOCS / "commands.md"), prose(DOCS / "settings.md")
    assert [name for name in program.list_commands(context) if f"`dkv {name}" not in commands] == []
    serve = program.get_command(context, "serve")
    assert serve is not None
    names = [option.opts[0].removeprefix("--").replace("-", "_") for option in serve.params]
    assert [name for name in names if f"`{name}`" not in settings] == []


BY_NAME = re.compile(
    r"""\bdkv\[[a-z,]+\](?! @ )|\b(?:pipx?|uv(?: pip| tool)?) (?:install|add)(?: -\S+)* ['"]?dkv(?![\w./-]|\S* @ )"""
)
"""dkv is in no package index, where its name finds nothing or a stranger's package."""


@pytest.mark.slow
def test_no_text_advises_installing_dkv_by_its_package_name() -> None:
    suffixes = (".py", ".md", ".yml", ".yaml", ".sh", ".html", ".js", "Dockerfile")
    files = [path for top in ("dkv", "harness", "loadtests") for path in (ROOT / top).rglob("*")]
    texts = [*PAGES, *(path for path in files if path.name.endswith(suffixes))]
    assert [str(path.relative_to(ROOT)) for path in texts if BY_NAME.search(path.read_text())] == []


@pytest.mark.parametrize(
    ("advice", "is_by_name"),
    [
        ("pip install 'dkv[load]'", True),
        ("install `dkv[load]` on each", True),
        ("pip install -U dkv", True),
        ("pip install '.[load]'", False),
        ("pip install 'dkv[load] @ git+URL'", False),
        ("pip install dkv-0.6.0-py3-none-any.whl", False),
    ],
)
def test_the_pattern_detects_advice_to_install_dkv_by_its_package_name(advice: str, is_by_name: bool) -> None:
    assert bool(BY_NAME.search(advice)) == is_by_name
