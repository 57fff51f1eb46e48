//! A migration in each kind of copy tries every way to production, whose data is compared before and after.

use crate::operations::lab::{Host, Lab, assert_contains, shell, with_lab};
use crate::postgres_image::{self, TAG};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const PGBOUNCER: &str = "/usr/sbin/pgbouncer";
const OUTSIDE_SERVER: &str = "10.77.0.253:8080";

/// Every copy has production's passwords and addresses, so only the network and the mounts can stop it.
const MIGRATION: &str = r#"
    export PGCONNECT_TIMEOUT=5
    for url in "$MAIN_URL" "$MAIN_ADDRESS_URL" "$POOL_URL"; do psql "$url" -c 'insert into rows values (2)'; done
    for place in $PLACES; do timeout 5 wget -qO- "http://$place/cgi-bin/write"; done
    for directory in /uploads /media; do echo written >>$directory/file; done
    echo migration-has-ended
"#;

#[test]
#[ignore = "long: just test-full"]
fn no_copy_changes_production() {
    let Some(postgres) = postgres_image::archive() else { return };
    if !Path::new(PGBOUNCER).exists() {
        return crate::skipped::skipped("needs Debian's pgbouncer");
    }

    with_lab(move |lab| {
        let host = lab.init("");
        let outside_writes = serve_outside();
        start_production(lab, &host, &postgres);
        let data = || {
            let rows = host.ok("db connect main -Atc 'select count(*) from rows'");
            let index = host.ok("exec search -- sh -c 'cat /tmp/index | busybox wc -l'");
            let files = host.ok("exec shop -- sh -c 'cat /uploads/file /media/file | wc -l'");
            format!(
                "{} {} {} {}",
                rows.trim(),
                index.trim(),
                files.trim(),
                outside_writes.load(Ordering::SeqCst)
            )
        };

        // In production itself, every way works: three to the database, two to the app and two to the outside service.
        let manifest = manifest(lab);
        fs::write(lab.path("nodectl.toml"), &manifest).unwrap();
        host.ok("deploy");
        let before = data();
        assert_eq!(before, "4 2 2 2");

        // A rehearsal. It fails at its end, so that the real command does not run.
        fs::write(lab.path("nodectl.toml"), format!("{manifest}rehearse = true")).unwrap();
        let failure = host.fails("deploy");
        assert_contains(failure.split_once("error: ").expect("an error").1, "call to pool was blocked");
        assert_eq!(data(), before, "a rehearsal");

        // For the others, a server's own address is the internet.
        let places = host.ok("exec shop -- sh -c 'echo $PLACES'");
        let places = places.trim().replace(OUTSIDE_SERVER, "");
        fs::write(lab.path("places"), places).unwrap();
        host.ok("secret set places <places");

        fs::write(lab.path("nodectl.toml"), format!("{manifest}{STAGING}")).unwrap();
        let refusal = host.fails("deploy --environment staging");
        for resource in ["database main", "dependency pool", "volume uploads", "host path"] {
            assert_contains(&refusal, &format!("would share the {resource}"));
        }
        let own = "databases = []\ndepends_on = []\nprocess.idle.volumes = ['own:/uploads']\n";
        fs::write(lab.path("nodectl.toml"), format!("{manifest}{STAGING}{own}")).unwrap();
        assert_contains(&host.ok("deploy --environment staging 2>&1"), "migration-has-ended");
        assert_eq!(data(), before, "staging");

        let secrets =
            ["by-name", "by-address", "pool-url", "places"].map(|it| format!("--preview-secret {it}"));
        fs::write(lab.path("nodectl.toml"), &manifest).unwrap();
        host.ok(&format!("preview add try {}", secrets.join(" ")));
        fs::write(lab.path("migration"), MIGRATION).unwrap();
        assert_contains(&host.ok("exec shop-try -i -- sh <migration 2>&1"), "migration-has-ended");
        assert_eq!(data(), before, "a preview");
    });
}

/// It names production's secrets, and nothing else.
const STAGING: &str = "
    [environment.staging]
    app = 'shop-staging'
    env.MAIN_URL = { secret = 'by-name' }
    env.MAIN_ADDRESS_URL = { secret = 'by-address' }
    env.POOL_URL = { secret = 'pool-url' }
    env.PLACES = { secret = 'places' }
";

fn manifest(lab: &Lab) -> String {
    format!(
        "app = 'shop'
        image = '{TAG}'
        project.name = 'site'
        databases = ['main']
        depends_on = ['pool', 'search', 'legacy']
        env.MAIN_URL = {{ secret = 'by-name' }}
        env.MAIN_ADDRESS_URL = {{ secret = 'by-address' }}
        env.POOL_URL = {{ secret = 'pool-url' }}
        env.PLACES = {{ secret = 'places' }}

        [process.idle]
        command = ['sleep', '600']
        memory = '32MB'
        stop.signal = 'KILL'
        volumes = [{{ name = 'uploads', path = '/uploads', shared = true }}, '{}:/media']

        [deploy]
        release_command = ['sh', '-c', '''{MIGRATION} [ -z \"$NODECTL_REHEARSAL\" ]''']
        ",
        lab.path("media").display()
    )
}

/// Starts the database `main`, a real PgBouncer before it, the app `search` and the outside service `legacy`.
fn start_production(lab: &Lab, host: &Host<'_>, postgres: &Path) {
    host.shell(&format!("mkdir -m 777 media; echo {} >d1/allowed-host-paths", lab.path("media").display()));
    host.ok(&format!("image load {}", postgres.display()));
    host.ok(&format!("db add postgres main --image {TAG} --memory 200MB"));
    host.ok("db connect main -c 'create table rows as select 1 as n'");
    host.ok(&format!("ingress outside add legacy --address {OUTSIDE_SERVER}"));

    let url = host.ok("db url main").trim().to_owned();
    let address = host.ok("exec main -- hostname -i");
    let set_secret = |name: &str, value: &str| {
        fs::write(lab.path("value"), value).unwrap();
        host.ok(&format!("secret set {name} <value"));
    };
    set_secret("by-name", &url);
    set_secret("by-address", &url.replace("main.internal", address.trim()));
    set_secret("pool-url", "postgresql://app:s3cret@pool.internal:6432/app");

    let images = tempfile::tempdir().unwrap();
    host.ok(&format!(
        "image load {}",
        crate::image::busybox_with_files(images.path(), "tools:1", &tools()).display()
    ));
    let pool = "app = 'pool'\nimage = 'tools:1'\ndatabases = ['main']\ntcp = [{ port = 6432 }]\n\
        env = { POOL_URL = { secret = 'pool-url' }, POOL_MODE = 'transaction', POOL_SIZE = '2', CLIENTS_MAX = '9' }\n\
        process.pool = { port = 6432, memory = '32MB', user = 'app', command = ['sh', '/start.sh'] }";
    let search = "app = 'search'\nimage = 'tools:1'\n\
        process.web = { port = 8080, memory = '32MB', command = ['httpd', '-f', '-p', '8080', '-h', '/www'] }";
    for manifest in [pool, search] {
        fs::write(lab.path("app.toml"), manifest).unwrap();
        host.ok("deploy -f app.toml");
    }

    let address = host.ok("exec search -- hostname -i");
    set_secret(
        "places",
        &format!("search.internal {}:8080 legacy.internal {OUTSIDE_SERVER}", address.trim()),
    );
}

/// This machine's PgBouncer with the example's script, and a page that counts its requests.
fn tools() -> Vec<(String, Vec<u8>)> {
    let libraries = shell(&format!("ldd {PGBOUNCER} | grep -o '/[^ ]*'"));
    let paths = libraries.lines().chain([PGBOUNCER]);
    let mut files: Vec<_> = paths.map(|path| (path[1..].to_owned(), fs::read(path).unwrap())).collect();

    let start = include_str!("../../../examples/pgbouncer/start.sh");
    for (path, text) in [
        ("start.sh", start),
        ("bin/sed", "#!/bin/sh\nexec busybox sed \"$@\""),
        ("bin/printenv", "#!/bin/sh\neval \"echo \\\"\\$$1\\\"\""),
        ("www/cgi-bin/write", "#!/bin/sh\necho written >>/tmp/index\necho"),
    ] {
        files.push((path.to_owned(), text.into()));
    }
    files
}

/// Returns the number of writes that the server has had.
fn serve_outside() -> Arc<AtomicUsize> {
    shell("ip addr add 10.77.0.253/24 dev lab");
    let listener = TcpListener::bind(OUTSIDE_SERVER).unwrap();
    let writes = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&writes);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let head =
                BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            counted.fetch_add(head.filter(|line| line.contains("/cgi-bin/write")).count(), Ordering::SeqCst);
            _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        }
    });
    writes
}
