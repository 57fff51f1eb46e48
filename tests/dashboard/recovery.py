"""Data that is lost, replaced or moved, and the way back to it."""

import json

from services import shell

COMPOSE = """services:
  web:
    image: shop:1.4
    environment: {TOKEN: '${SERVICE_PASSWORD_API}'}
    volumes: ['files:/files']
volumes: {files: {}}
"""


def removed_project(browser):
    browser.open("new?from=compose")
    browser.submit("main form", project="erp", compose=COMPOSE)
    browser.sees("they are empty: SERVICE_PASSWORD_API", within="dialog")
    browser.submit()
    shell("""await 1/1 nodectl status erp-web
        postgres_image postgres:15; nodectl db add postgres ledger --image postgres:15; nodectl db attach ledger -a erp-web
        nodectl exec erp-web -- sh -c 'echo invoice >/files/first'""")

    browser.dialog("projects/erp", "project-backup")
    browser.sees("backup lacks database ledger", within="dialog")
    browser.submit()
    shell("await ' ok ' nodectl project backups erp; await 'project-backup.*done' nodectl operation ls")
    browser.act("projects/erp", "project-rm", confirm="erp", volumes=True)
    shell("await erp-web/files.1 nodectl volume ls --deleted")

    browser.open("backups")
    browser.click("a[href$='/projects/erp']")
    browser.click("[data-dialog*=project-restore]")
    browser.sees("a newer copy exists", within="dialog")
    browser.submit()
    shell("await invoice nodectl exec erp-web -- cat /files/first; await @ledger.internal nodectl exec erp-web -- env")


def files_outside_volumes(browser):
    shell("""manifest '[process.web]' 'volumes = ["data:/data"]'; nodectl deploy --app diary; nodectl backups run diary
        nodectl exec diary -- sh -c 'printf "SQLite format 3\\0" >/app/diary.db; head -c 8192 /dev/urandom >>/app/diary.db'""")
    browser.dialog("volumes/diary/data.1", "restore")
    browser.sees("/app/diary.db", within="dialog")


def volume_of_a_stopped_app(browser):
    shell("""manifest '[process.web]' 'volumes = ["data:/data"]'; nodectl deploy --app drafts
        nodectl exec drafts -- sh -c 'echo draft >/data/first'; nodectl app stop drafts""")
    browser.act("apps/drafts?tab=volumes", "volume-remove")
    browser.sees("Deleted drafts/data.1.")
    shell("nodectl app start drafts; await 1/1 nodectl status drafts; nodectl app stop drafts")

    browser.act("apps/drafts?tab=volumes", "undelete")
    browser.submit(replace=True)
    browser.sees("Replaced by a restore")
    shell("nodectl app start drafts; await draft nodectl exec drafts -- cat /data/first")


def change_of_store(browser):
    shell("""postgres_image postgres:15; nodectl db add postgres stock --image postgres:15
        nodectl db connect stock -c 'CREATE TABLE items AS SELECT 42 AS id'; await restorable nodectl db show stock
        touch /srv/plain; nodectl app stop stock""")
    browser.dialog("backups", "backup-store")
    browser.fill("dialog form", {"url": "/srv/plain"})
    browser.sees("/srv/plain is a file", within="dialog")
    assert browser.run("return $('dialog [name=endpoint]') === null")
    browser.fill("dialog form", {"url": "/srv/second"})
    browser.sees("/srv/second is new", within="dialog")
    browser.sees("no Postgres database can be restored to a moment between", within="dialog")
    browser.submit()
    browser.sees("Backups are on")

    # A stopped database gets no backup in the new store.
    browser.open("databases/stock")
    browser.sees("only earlier backups")
    browser.act("databases/stock", "db-restore", new="earlier")
    shell("await 42 nodectl db connect earlier -Atc 'TABLE items'")


def lost_node(browser):
    shell("""nodectl backups set --store /srv/backups
        manifest '[process.web]' 'volumes = ["data:/data"]'; nodectl deploy --app notes
        nodectl exec notes -- sh -c 'echo note >/data/first'; nodectl backups run notes""")
    node = json.loads(shell("nodectl volume ls notes -o json"))["volumes"][0]["node"]
    shell(f"nodectl cluster chaos kill {node}; await '{node} +down' nodectl node ls")

    browser.dialog(f"nodes/{node}", "node-remove")
    browser.sees("Strands the data of notes/data.1", within="dialog")
    browser.click("dialog .consent input")
    browser.submit(confirm=node)
    browser.sees("Volumes of removed nodes")

    browser.act(f"nodes/{node}", "restore-lost")
    shell("await note nodectl exec notes -- cat /data/first")
