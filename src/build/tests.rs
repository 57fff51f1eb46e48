//! Folders to images.

use super::*;
use nodectl_images::Store;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use tempfile::TempDir;

struct Workshop {
    temporary: TempDir,
    store: Store,
}

/// `None`, with the reason printed, where layers cannot be unpacked.
fn workshop() -> Option<Workshop> {
    if !crate::skipped::has_root() {
        return None;
    }

    let temporary = tempfile::tempdir().unwrap();
    let store = Store::open(&temporary.path().join("images")).unwrap();
    fs::create_dir_all(temporary.path().join("site/assets")).unwrap();
    fs::create_dir_all(temporary.path().join("site/.git")).unwrap();
    fs::create_dir_all(temporary.path().join("site/.well-known")).unwrap();

    for (name, content) in [
        ("site/index.html", "<h1>hello</h1>"),
        ("site/assets/app.js", "1"),
        ("site/.git/config", "secret"),
        ("site/.well-known/security.txt", "Contact: x"),
    ] {
        fs::write(temporary.path().join(name), content).unwrap();
    }

    fs::write(temporary.path().join("server"), program(0)).unwrap();
    Some(Workshop { temporary, store })
}

/// The start of a 64-bit program with one program header of the given kind.
fn program(kind: u32) -> Vec<u8> {
    let mut bytes = vec![0; 64 + 56];
    bytes[..6].copy_from_slice(b"\x7fELF\x02\x01");
    bytes[32] = 64;
    bytes[54] = 56;
    bytes[56] = 1;
    bytes[64..68].copy_from_slice(&kind.to_le_bytes());
    bytes
}

impl Workshop {
    fn path(&self, name: &str) -> PathBuf {
        self.temporary.path().join(name)
    }
    fn build(&self) -> Result<Imported, Error> {
        static_site(&self.store, &self.path("site"), &[], &self.path("server"), &Limits::default())
    }
    fn refusal(&self) -> String {
        self.build().expect_err("refused").to_string()
    }
}

#[test]
fn static_build_packages_the_server_and_the_site() {
    let Some(shop) = workshop() else { return };
    symlink("assets/app.js", shop.path("site/link.js")).unwrap();
    let long = format!("site/{}.txt", "long".repeat(40));
    fs::write(shop.path(&long), "long").unwrap();

    let built = shop.build().unwrap();
    let image = shop.store.image(&built.manifest).unwrap();
    let config = image.config.config().as_ref().unwrap();
    assert_eq!(config.entrypoint().as_deref().unwrap(), ["/nodectl", "static-server", "--root", "/site"]);
    assert_eq!(config.user().as_deref(), Some("65534:65534"));
    assert_eq!(config.exposed_ports().as_deref().unwrap(), ["8080/tcp"]);

    let dirs = shop.store.unpack(&built.manifest).unwrap();
    let [site, server] = &dirs[..] else { panic!("{dirs:?}") };
    assert_eq!(fs::read(server.join("nodectl")).unwrap(), program(0));
    assert_eq!(fs::metadata(server.join("nodectl")).unwrap().permissions().mode() & 0o7777, 0o755);
    assert_eq!(fs::read_to_string(site.join("site/index.html")).unwrap(), "<h1>hello</h1>");
    assert_eq!(fs::read_to_string(site.join("site/link.js")).unwrap(), "1");
    assert_eq!(fs::read_to_string(site.join(&long)).unwrap(), "long");
    assert!(site.join("site/.well-known/security.txt").exists());
    assert!(!site.join("site/.git").exists());

    let mut hash = [0; 64];
    let length = rustix::fs::getxattr(site.join("site/index.html"), ETAG_ATTRIBUTE, &mut hash[..]).unwrap();
    assert_eq!(&hash[..length], &blake3::hash(b"<h1>hello</h1>").to_hex().as_bytes()[..32]);
}

#[test]
fn image_digest_ignores_file_times_and_modes() {
    let Some(shop) = workshop() else { return };
    let first = shop.build().unwrap().manifest;
    let index = shop.path("site/index.html");
    fs::write(&index, "<h1>hello</h1>").unwrap();
    fs::set_permissions(&index, fs::Permissions::from_mode(0o600)).unwrap();
    fs::write(shop.path("site/.env"), "left out").unwrap();
    assert_eq!(shop.build().unwrap().manifest, first);

    fs::write(&index, "<h1>other</h1>").unwrap();
    let second = shop.build().unwrap().manifest;
    assert_ne!(second, first);

    // The server's layer is shared.
    let bottom = |manifest| shop.store.unpack(manifest).unwrap().pop();
    assert_eq!(bottom(&first), bottom(&second));
}

#[test]
fn invalid_site_is_rejected_without_leftovers() {
    let Some(shop) = workshop() else { return };
    let before = shop.store.usage().unwrap();
    symlink("/etc/passwd", shop.path("site/link")).unwrap();
    assert!(
        shop.refusal().contains("link cannot be part of a site: it is a symbolic link out of the directory")
    );

    fs::remove_file(shop.path("site/link")).unwrap();
    symlink("../server", shop.path("site/link")).unwrap();
    assert!(shop.refusal().contains("out of the directory"));

    fs::remove_file(shop.path("site/link")).unwrap();
    symlink("nowhere", shop.path("site/link")).unwrap();
    assert!(shop.refusal().contains("dangling symbolic link"));

    fs::remove_file(shop.path("site/link")).unwrap();
    let socket = std::os::unix::net::UnixListener::bind(shop.path("site/socket")).unwrap();
    assert!(shop.refusal().contains("not a file, a directory or a link"));

    drop(socket);
    fs::remove_file(shop.path("site/socket")).unwrap();
    fs::write(shop.path("server"), program(3)).unwrap();
    assert!(shop.refusal().contains("list the libraries"));

    fs::write(shop.path("server"), "#!/bin/sh").unwrap();
    assert!(shop.refusal().contains("not an executable"));
    fs::remove_file(shop.path("site/index.html")).unwrap();
    assert!(shop.refusal().contains("has no index.html"));

    let nothing = static_site(&shop.store, &shop.path("none"), &[], &shop.path("server"), &Limits::default());
    assert!(nothing.unwrap_err().to_string().contains("not a directory"));
    assert_eq!(shop.store.usage().unwrap(), before);
}

#[test]
fn a_dynamically_linked_server_runs_in_its_layer() {
    let Some(shop) = workshop() else { return };
    let server = Path::new("/bin/bash");
    let mut layer = Vec::new();
    archive::write_server(&mut layer, server, &elf::dependencies(server).unwrap()).unwrap();
    fs::write(shop.path("layer.tar"), layer).unwrap();
    fs::create_dir_all(shop.path("root")).unwrap();

    // Not in this process: a child that another test forks would hold the file open, and exec would fail with ETXTBSY.
    let mut tar = std::process::Command::new("tar");
    assert!(
        tar.arg("-xf")
            .arg(shop.path("layer.tar"))
            .arg("-C")
            .arg(shop.path("root"))
            .status()
            .unwrap()
            .success()
    );

    let mut chroot = std::process::Command::new("chroot");
    chroot
        .arg(shop.path("root"))
        .args(["/nodectl", "-c", "echo runs"])
        .env("LD_LIBRARY_PATH", elf::LIBRARY_DIR);
    let output = chroot.output().unwrap();
    assert_eq!(output.stdout, b"runs\n", "{output:?}");
}

#[test]
fn hashed_files_are_retained_for_three_days() {
    let Some(shop) = workshop() else { return };
    let deploy = |name: &str, previous: &Imported, now_s: u64| {
        fs::remove_dir_all(shop.path("site/assets")).unwrap();
        fs::create_dir(shop.path("site/assets")).unwrap();
        fs::write(shop.path(&format!("site/assets/{name}-B3xk9_Qa.js")), name).unwrap();
        let site = shop.build().unwrap();
        retained::add(&shop.store, &site.manifest, &previous.manifest, now_s).unwrap().unwrap_or(site)
    };

    let mut image = shop.build().unwrap();
    for (name, now_s) in [("a", 0), ("b", 0), ("c", 100_000), ("d", 300_000)] {
        image = deploy(name, &image, now_s);
    }
    let layers = shop.store.unpack(&image.manifest).unwrap();
    let found = std::process::Command::new("sh")
        .args(["-c", "find . -type f | sort"])
        .current_dir(&layers[0])
        .output();
    assert_eq!(
        String::from_utf8(found.unwrap().stdout).unwrap(),
        "./retained/359200/assets/b-B3xk9_Qa.js\n./retained/559200/assets/c-B3xk9_Qa.js\n"
    );
    assert_eq!(deploy("d", &image, 900_000).manifest, image.manifest, "an unchanged site keeps its digest");

    let later = deploy("e", &image, 400_000);
    let add = |target: &Imported, serving: &Imported| {
        retained::add(&shop.store, &target.manifest, &serving.manifest, 400_100).unwrap()
    };
    let rolled_back = add(&image, &later).unwrap();
    let layers = shop.store.unpack(&rolled_back.manifest).unwrap();
    assert_eq!(fs::read_to_string(layers[0].join("retained/659300/assets/e-B3xk9_Qa.js")).unwrap(), "e");
    assert_eq!(add(&image, &rolled_back).unwrap().manifest, rolled_back.manifest);
    assert!(add(&later, &rolled_back).is_none(), "the later release lacks nothing");
}
