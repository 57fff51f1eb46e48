//! Volumes on small disks, and the files of a project's mounts.

use super::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};

/// Host 2 as a worker whose volumes have a disk of 60 MiB and 2,000 inodes.
fn small_worker<'a>(lab: &'a Lab, server: &Host) -> Host<'a> {
    let worker = lab.join(2, server, "--worker");
    worker.shell("mkdir -p d2/volumes; mount -n -t tmpfs -o size=60m,nr_inodes=2000 none d2/volumes");
    worker
}

#[test]
fn failed_move_or_import_leaves_the_volumes_and_the_destination_as_they_were() {
    with_lab(|lab| {
        let server = lab.init("");
        server.deploy("db", "volumes = ['data:/data', 'media:/media']");
        let worker = small_worker(lab, &server);
        server.ok("app stop db");
        let media = "d1/volumes/default/db/media.1/data";

        server.shell(&format!("head -c 58M /dev/zero >{media}/film; tar -C {media} -cf film.tar ."));
        assert_contains(&server.fails("volume move db/data.1 m2"), "to m2: not enough disk space");
        assert_contains(
            &server.fails("volume import db/media.1 film.tar --force --node m2"),
            "not enough disk space",
        );

        server.shell(&format!("cd {media}; rm film; touch $(seq 1950)"));
        assert_contains(&server.fails("volume move db/data.1 m2"), "to m2: not enough inodes");

        // This failure comes after the first volume was copied.
        server.shell(&format!("rm {media}/*; mv {media} away"));
        assert_contains(&server.fails("volume move db/data.1 m2"), "db/media.1 is missing");
        assert_eq!(server.ok("volume ls").matches("m1").count(), 2);
        assert_eq!(worker.shell("find d2/volumes -mindepth 3"), "");

        server.shell(&format!("mv away {media}"));
        server.ok("volume move db/data.1 m2");
        assert_eq!(server.ok("volume ls").matches("m2").count(), 2);
    });
}

#[test]
fn drain_says_at_once_that_a_volume_fits_on_no_other_disk() {
    with_lab(|lab| {
        let server = lab.init("");
        server.deploy("db", "volumes = ['data:/data']");
        let _worker = small_worker(lab, &server);
        server.shell("head -c 58M /dev/zero >d1/volumes/default/db/data.1/data/film");

        let printed = server.ok("node drain m1");
        assert_contains(&printed, "volume db/data.1 cannot move");
        assert_contains(&printed, "m2: not enough disk space");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn disk_pressure_names_the_volume_that_takes_the_space_or_the_inodes() {
    with_lab(|lab| {
        let server = lab.init("");
        server.deploy("db", "volumes = ['data:/data', 'media:/media']");
        let worker = small_worker(lab, &server);
        server.ok("app stop db");
        server.ok("volume move db/data.1 m2");
        wait_for_text("media.1/data", || worker.shell("ls -d d2/volumes/default/db/*/data || true"));

        worker.shell("cd d2/volumes/default/db/data.1/data; touch $(seq 1950)");
        server.wait_for("cluster show", "too many files; its largest volumes: db/data.1");
        worker.shell("rm d2/volumes/default/db/data.1/data/*");
        server.wait_for("events", "disk-pressure is resolved on node m2");

        worker.shell("fallocate -l 55M d2/volumes/default/db/media.1/data/film");
        server.wait_for("cluster show", "free; its largest volumes: db/media.1");
    });
}

#[test]
fn synced_mount_keeps_written_and_imported_files_and_shares_its_subdirectory() {
    with_lab(|lab| {
        let server = lab.init("");
        server.shell(
            "mkdir -p shop/src/static; cd shop; echo one >src/main.py; echo none >src/users.json
             echo 'services:
               web: { image: shop:1, expose: [8080], volumes: [./src:/app] }
               proxy: { image: shop:1, expose: [8080], volumes: [./src/static:/static:ro] }' >compose.yaml",
        );
        let deploy = || server.ok("deploy -f shop/compose.yaml 2>&1");
        let files = "exec -a shop-web -- cat /app/main.py /app/users.json";

        deploy();
        server.ok("exec -a shop-web -- sh -c 'echo ann >/app/users.json; echo css >/app/static/a.css'");
        assert_eq!(server.ok("exec -a shop-proxy -- cat /static/a.css"), "css\n");

        server.shell("echo two >shop/src/main.py; echo demo >shop/src/users.json");
        assert_contains(&deploy(), "warning: conflict in shop-web: \"/app/users.json\"");
        assert_eq!(server.ok(files), "two\nann\n");

        let volume = server.ok("volume ls | grep -o 'shop-web/files-[^ ]*'");
        server.shell("echo bob >users.json; tar -cf users.tar users.json");
        server.ok("app stop shop-web");
        server.ok(&format!("volume import {} users.tar --force", volume.trim()));
        server.ok("app start shop-web");
        server.wait_for(files, "two\nbob\n");
    });
}

#[test]
fn every_copy_of_a_volume_keeps_links_holes_and_metadata() {
    with_lab(|lab| {
        let server = lab.init("");
        server.shell(
            "mkdir -p shop/data; cd shop/data
             echo 'services: { db: { image: shop:1, expose: [8080], volumes: [./data:/data] } }' >../compose.yaml
             echo rows >a.db; ln a.db b.db; ln -s a.db link; mkfifo pipe; truncate -s 50M sparse
             chown 7:8 a.db; chmod 640 a.db; touch -d @1000 a.db",
        );
        rustix::fs::setxattr(
            lab.path("shop/data/a.db"),
            "user.tag",
            b"blue",
            rustix::fs::XattrFlags::empty(),
        )
        .unwrap();

        let check = |host: &Host| {
            let data = host.data().join("volumes/default/shop-db/dir-data.1/data");
            let script = "stat -c '%h %u:%g %a %Y' b.db; stat -c '%s %b' sparse; stat -c %F pipe; cat link";
            wait_for_text("2 7:8 640 1000\n52428800 0\nfifo\nrows\n", || {
                host.shell(&format!("(cd {}; {script}) 2>&1 || true", data.display()))
            });
            let mut value = [0_u8; 4];
            rustix::fs::getxattr(data.join("b.db"), "user.tag", &mut value[..]).unwrap();
            assert_eq!(&value, b"blue");
        };

        server.ok("deploy -f shop/compose.yaml");
        check(&server);

        let worker = lab.join(2, &server, "--worker");
        server.ok("app stop shop-db");
        server.ok("volume move shop-db/dir-data.1 m2");
        check(&worker);

        server.ok("backups set --store store");
        server.ok("backups run shop-db");
        worker.shell("rm d2/volumes/default/shop-db/dir-data.1/data/b.db");
        let list = server.json("backups ls shop-db");
        let id = &list["backups"].as_array().unwrap().last().unwrap()["id"];
        server.ok(&format!("backups restore shop-db/dir-data --id {id}"));
        check(&worker);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn instance_that_fills_the_disk_beyond_its_size_stops_until_there_is_space() {
    with_lab(|lab| {
        let server = lab.init("");
        let worker = small_worker(lab, &server);
        server.ok("node cordon m1");
        for app in ["db", "logs"] {
            // Older kernels cannot map the ids of a tmpfs.
            server
                .deploy(app, "userns = 'host'\nvolumes = [{ name = 'data', path = '/data', size = '10MB' }]");
        }

        let log = "d2/volumes/default/logs/data.1/data/log";
        worker.shell(&format!("fallocate -l 62500000 {log}"));
        server.wait_for("why logs", "above its size of 10 MB");
        server.ok("exec db/web.1 -- sh -c 'echo row >/data/rows'");

        worker.shell(&format!("rm {log}"));
        server.wait_for("exec logs/web.1 -- echo started again", "started again");
    });
}

#[test]
fn volume_rm_waits_for_a_stop_but_not_for_a_restart() {
    with_lab(|lab| {
        let server = lab.init("");
        let command = "command = \"trap 'sleep 3; exit' TERM; httpd -f -p 8080 & wait\"";
        let with_volume = format!("volumes = ['data:/data']\n{command}");
        let count = |list: &str| server.json(list)["volumes"].as_array().unwrap().len();

        server.deploy("db", &with_volume);
        assert_contains(&server.fails("volume rm db/data.1"), "in use by db/web.1");
        server.ok("restart db");
        server.wait_for("ps db", "stopping");
        assert_contains(&server.fails("volume rm db/data.1 --purge"), "in use by db/web.1");

        server.shell("sed -i /^volumes/d app.toml");
        server.ok("deploy -f app.toml --yes");
        server.ok("volume rm db/data.1 --purge");
        assert_eq!((count("volume ls"), count("volume ls --deleted")), (0, 0));

        server.deploy("db", &with_volume);
        server.ok("app stop db");
        server.ok("volume rm db/data.1");
        assert_eq!((count("volume ls"), count("volume ls --deleted")), (0, 1));
    });
}

#[test]
fn sleeping_app_keeps_its_volume() {
    with_lab(|lab| {
        let server = lab.init("");
        server.deploy(
            "db",
            "volumes = ['data:/www/data']\nautoscale = { min = 0, max = 1, idle_after = '3s' }",
        );
        server.page("db", "/");
        server.ok("exec db/web -- sh -c 'echo order >/www/data/orders'");
        server.ok("volume export db/data.1 copy.tar");
        server.wait_for("status db | grep -q 'web[.]1' || echo gone", "gone");

        for command in ["volume rm db/data.1 --purge", "volume import db/data.1 copy.tar --force"] {
            assert_contains(&server.fails(command), "in use by db/web.1, which may start at any time");
        }
        assert_contains(&server.page("db", "/data/orders"), "order");
    });
}

#[test]
fn removed_app_keeps_its_secret_for_its_volume_and_no_preview_gets_it() {
    with_lab(|lab| {
        let server = lab.init("");
        let volume = "volumes = ['data:/data']";
        server.shell("printf opener | \"$NODECTL\" secret set KEY -a db-try");
        server.deploy("db-try", volume);
        assert_contains(
            &server.ok("app rm db-try --volumes 2>&1"),
            "the next app named db-try gets them: KEY",
        );

        server.deploy("db", "");
        assert_contains(&server.fails("preview add try -a db --image shop:1"), "has left secrets");

        server.ok("volume undelete db-try/data");
        server.deploy("db-try", volume);
        assert_eq!(server.ok("exec db-try/web -- sh -c 'echo $KEY'"), "opener\n");
        server.ok("app rm db-try --volumes --purge");
        assert!(!server.ok("secret ls").contains("db-try"));
    });
}

#[test]
fn files_that_do_not_look_like_data_go_to_the_trash_without_a_warning() {
    with_lab(|lab| {
        let server = lab.init("");
        server.deploy("git", "");
        server.ok("exec git/web -- sh -c 'sleep .1; mkdir -p /etc/gitea; echo token >/etc/gitea/app.ini'");
        assert!(!server.ok("config set -a git COLOUR=red 2>&1").contains("outside a volume"));

        server.wait_for("volume export git/files@web.1 files.tar", "");
        assert_eq!(server.shell("tar -xOf files.tar --wildcards '*app.ini'"), "token\n");
        assert_contains(&server.ok("volume ls --deleted 2>&1"), "volume export");
    });
}

#[test]
fn files_on_a_node_that_leaves_are_reported_as_lost() {
    with_lab(|lab| {
        let server = lab.init("");
        let mut worker = lab.boot(2);
        worker.start(&format!("join 10.77.0.1 --token {} --zone z1", server.token("worker")));
        server.wait_for("node ls", "m2 up");
        server.ok("node cordon m1");
        server.deploy("shop", "");
        server.ok("node uncordon m1");
        server.ok("exec shop/web -- sh -c 'sleep .1; mkdir /uploads; echo pixels >/uploads/photo'");

        assert_contains(&server.ok("node leave --node m2 2>&1"), "shop/files@web.1 is lost with m2");
        assert_contains(&server.ok("status shop 2>&1"), "had /uploads outside a volume. That data is lost");
        assert_contains(&server.fails("volume export shop/files@web.1 files.tar"), "its node has left");

        server.ok("volume rm shop/files@web.1 --purge");
        assert!(!server.ok("status shop 2>&1").contains("/uploads"));
    });
}
