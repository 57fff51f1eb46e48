"""Opens every dialog with typical data, and checks that it can be read at once. The tables have these rows:

    $ SCRIPT
    check ACTION?QUERY | CELL...    opens the dialog
    check PAGE ACTION | CELL...     opens it with the page's first button for it
    new SOURCE ACTION | CELL...     sends a form of New app, which leads to the action's dialog
    unchecked ACTION REASON

A cell is FIELD=VALUE, `says TEXT` for the summary, `warns TEXT`, `boxes N` for the number of consents, or `confirm`,
which presses the button afterwards. The shell expands a row.
"""

import os
import re
from pathlib import Path

import services
from services import ROOT, shell

TABLES = Path(__file__).parent
SCREENS = {"desktop": (1280, 800), "phone": (375, 667)}
TERMINAL = re.compile(r"nodectl (?!on |is )[a-z-]+|(?<![\w-])--[a-z]|\s-a\s|sha256:")
SUMMARY_LENGTH_MAX = 170

# An element is in view if nothing covers its corners, or cuts them off.
HIDDEN_PARTS = """
    const isInView = (element) => {
        const { left, right, top, bottom } = element.getBoundingClientRect();
        const corners = [[left + 4, top + 4], [right - 4, bottom - 4]];
        return corners.every(([x, y]) => element.contains(document.elementFromPoint(x, y)));
    };
    const parts = document.querySelectorAll('dialog :is(h2, .summary, .losses, .warning, .consent, [type=submit])');
    return [...parts].filter((element) => !isInView(element)).map((element) => element.innerText);"""


def dialogs_of_one_node(browser):
    os.environ["FORGE_TOKEN"] = services.forge()
    follow("dialogs.txt", browser)


def dialogs_of_nodes(browser):
    follow("node_dialogs.txt", browser)


def every_action_has_a_row(_):
    """A Rust test holds commands.txt to the list of actions."""
    commands = (ROOT / "tests/cluster/dashboard/commands.txt").read_text()
    actions = set(re.findall(r"^(?:compare|uncompared) (\S+)", commands, re.MULTILINE))
    rows = [line for table in TABLES.glob("*.txt") for line in table.read_text().splitlines()]
    listed = {row.split()[1] if row.startswith("unchecked") else action_of(row) for row in rows if is_dialog(row)}
    assert listed == actions, listed ^ actions


def is_dialog(row):
    return row.startswith(("check ", "new ", "unchecked "))


def action_of(row):
    return re.sub(r"\$\(.*?\)", "", row).split(" | ")[0].split()[-1].split("?")[0]


def follow(table, browser):
    faults = []
    for number, row in enumerate((TABLES / table).read_text().splitlines(), 1):
        try:
            if row.startswith("$ "):
                shell(row[2:])
            elif row.startswith(("check ", "new ")):
                name = f"{table.removesuffix('.txt')}-{number:03}-{action_of(row)}"
                check(browser, shell(f'printf %s "{row}"'), name)
        except AssertionError as fault:
            faults.append(f"{table}:{number}: {row}\n    {fault}")
    assert not faults, "\n".join(faults)


def check(browser, row, name):
    head, *cells = row.split(" | ")
    claims = [cell.partition(" ") for cell in cells if not re.match(r"[\w.:/-]+=", cell)]
    fields = dict(cell.split("=", 1) for cell in cells if re.match(r"[\w.:/-]+=", cell))
    fields = {key: True if value == "on" else value.replace("\\n", "\n") for key, value in fields.items()}
    open_dialog(browser, head.split(), fields)
    try:
        inspect(browser, claims, name)
    finally:
        # Later rows depend on it.
        if "confirm" in cells:
            browser.submit()
            browser.until("return $('dialog[open] form') === null")


def inspect(browser, claims, name):
    hidden = {}
    for screen, size in SCREENS.items():
        browser.resize(*size)
        browser.screenshot(f"{name}-{screen}")
        hidden[screen] = browser.run(HIDDEN_PARTS)
    text = browser.run("return $('dialog').innerText")
    summary = browser.run("return $('dialog .summary')?.innerText")
    assert not any(hidden.values()), f"out of view: {hidden}"
    assert not TERMINAL.search(text), f"it needs a terminal: {text}"
    assert summary and len(summary) <= SUMMARY_LENGTH_MAX, f"it has no short summary: {text}"

    warnings = browser.run("return [...document.querySelectorAll('dialog :is(.warning, .losses)')].map((it) => it.innerText)")
    boxes = browser.run("return document.querySelectorAll('dialog .consent').length")
    assert boxes == next((int(value) for kind, _, value in claims if kind == "boxes"), 0), f"{boxes} boxes: {text}"
    for kind, _, value in claims:
        assert kind != "says" or value in summary, summary
        assert kind != "warns" or value in "\n".join(warnings), text


def open_dialog(browser, head, fields):
    match head:
        case ["new", source, _]:
            browser.open(f"new?from={source}")
            late = {name: fields.pop(name) for name in ["allow_http"] if name in fields}
            browser.submit("main form", **fields)
            fields = late
        case ["check", page, action]:
            browser.dialog(page, action)
        case ["check", target]:
            browser.open_dialog(target)
    browser.fill("dialog form", fields)

    if browser.run("return $('dialog [type=submit]').textContent") == "Show plan":
        browser.submit()
        browser.until("return !/Show plan|Working/.test($('dialog [type=submit]').textContent)")


def enter_waits_for_the_plan(browser):
    shell("nodectl deploy --image shop:1.4 --name keys --port 8080")
    browser.dialog("apps/keys", "scale")
    browser.type("dialog [name='count.web']", "2\n")
    browser.sees("Scaling keys.", within="#toast")

    browser.click("#toast .remedy")
    browser.sees("web from 2 to 1 instance", within="dialog")

    # A warning stops the first Enter, and is repeated after the second.
    shell("nodectl ingress block add 192.0.2.7 -a keys")
    browser.open_dialog("block-add?app=keys")
    browser.type("dialog [name=networks]", "192.0.2.7\n")
    browser.sees("had no end", within="dialog .warning")
    browser.until("return $('dialog form').ariaBusy === null")
    assert '"expires_at": null' in shell("nodectl ingress block ls -a keys -o json")
    browser.type("dialog [name=networks]", "\n", replaces=False)
    browser.sees("had no end", within="#toast")


def remedies_are_controls(browser):
    shell("""cd; printf '%s\\n' 'app = "kit"' 'image = "shop:1.4"' '[process.web]' 'volumes = ["data:/data"]' >kit.toml
        nodectl deploy -f kit.toml; echo one | nodectl secret set KEY -a kit; echo two | nodectl secret set KEY -a kit""")
    browser.open_dialog("variables?app=kit")
    browser.fill("dialog form", {"variables": "not an assignment"})
    browser.sees("line 1 of the variables", within="dialog")
    assert browser.run("return $('dialog .consent')") is None

    browser.open_dialog("rollback?app=kit&release=2")
    browser.sees("tick “Take secrets and restrictions back too”", within="dialog .refusal")
    browser.fill("dialog form", {"with_secrets": True})
    browser.sees("Takes kit back to v2", within="dialog .summary")

    browser.open_dialog("redeploy?app=kit")
    browser.sees("Nothing changes.", within="dialog .summary")
    browser.click("dialog .remedy")
    browser.sees("Restarts 1 instance of kit.", within="dialog .summary")

    browser.open_dialog("settings-unset?app=kit&unset=web.volumes")
    browser.sees("Yes, leave the data of volume kit/data.1 behind", within="dialog .consent")
    assert not browser.run("return $('dialog form').checkValidity()")
    browser.fill("dialog form", {"unset": "web.memory"})
    assert browser.run("return $('dialog .consent')") is None

    browser.open_dialog("remove?app=kit&volumes=on")
    browser.submit(confirm="kit")
    browser.sees("Removing kit.", within="#toast")
    shell("await kit/data.1 nodectl volume ls --deleted")
    browser.click("#toast .remedy")
    browser.sees("kit/data.1", within="dialog .summary")


def fields_show_present_values(browser):
    shell("""nodectl deploy --image shop:1.4 --name form --port 8080 -e MODE=first
        nodectl config set MODE=second -a form; nodectl app maintenance on -a form --message Soon --allow 192.0.2.1""")
    browser.open_dialog("maintenance-on?app=form")
    browser.until("return $('dialog [name=message]').value === 'Soon'")
    assert browser.value("allow").startswith("192.0.2.1")

    browser.open_dialog("settings?app=form&process=web")
    browser.until("return $('dialog [name=\"key.web.port\"]').value === '8080'")

    browser.open_dialog("config-unset?app=form&name=MODE")
    browser.sees("Deletes MODE", within="dialog .summary")
    browser.submit()
    shell("await '^gone$' nodectl exec form -- sh -c 'echo ${MODE:-gone}'")


# As in cases.py.
CLUSTERS = {
    "one_node": [
        every_action_has_a_row,
        enter_waits_for_the_plan,
        remedies_are_controls,
        fields_show_present_values,
        dialogs_of_one_node,
    ],
    "three_nodes": [dialogs_of_nodes],
}
