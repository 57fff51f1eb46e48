//! The upgrade that gives nodes their subnets.

use super::V0_5;
use crate::operations::addresses::{Member, exchange};
use crate::operations::lab::{Host, assert_contains, shell, with_lab};
use std::net::TcpListener;
use std::path::Path;

fn start_released(host: &Host, binary: &Path, enrol: &str) {
    host.shell(&format!(
        "data={}; mkdir $data-bin; cp {} $data-bin/nodectl; $data-bin/nodectl {enrol} --no-run --data-dir $data
         $data-bin/nodectl node run --leave-running --data-dir $data >$data.log 2>&1 &",
        host.data().display(),
        binary.display()
    ));
    crate::operations::lab::wait_for_text("ready: ", || host.log());
}

#[test]
#[ignore = "long: just test-full"]
fn an_upgrade_from_0_5_restarts_nothing_and_hides_no_network_in_use() {
    let Some(released) = V0_5.binary() else { return };
    with_lab(move |lab| {
        let server = lab.boot(1);
        start_released(&server, &released, "init --zone z1 --recovery-key-file key");
        server.ok("image load image.tar");
        let worker = lab.boot(2);
        start_released(
            &worker,
            &released,
            &format!("join 10.77.0.1 --zone z2 --token {}", server.token("worker")),
        );
        let deploy = |host: &Host, app: &str, zone: &str| {
            Member::started_by(host, || server.deploy(app, &format!("where = {{ zone = '{zone}' }}")))
        };
        let old = deploy(&worker, "old", "z2");

        // Behind the default route, and in the first default pool.
        shell("ip addr add 10.209.128.9/32 dev lab");
        let office = TcpListener::bind("10.209.128.9:5432").unwrap();
        let call_office = |from: &Member| {
            [from.inside.connect(office.local_addr().unwrap()).unwrap(), office.accept().unwrap().0]
        };
        let open = call_office(&old);

        server.ok("upgrade \"$NODECTL\"");
        server.wait_for("cluster subnet ls", "m2 10.216.");
        let near = deploy(&worker, "near", "z2");
        let far = deploy(&server, "far", "z1");
        assert_contains(&far.address.to_string(), "10.216.");

        exchange(&open).unwrap();
        for member in [&old, &near, &far] {
            exchange(&call_office(member)).unwrap();
        }
        assert_eq!(far.seen_by(near.address, &near), far.address);
        assert_eq!(old.seen_by(far.address, &far), far.inside.gateway);
        assert_eq!(far.seen_by(far.inside.address("1.web.old"), &old), far.address);
        assert_eq!(old.seen_by(near.address, &near), old.address);
        assert_eq!(near.seen_by(old.address, &old), near.address);
    });
}
