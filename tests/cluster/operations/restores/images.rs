//! Images that come back from their registry or the backup store, and the image that opens restored data.

use super::disasters::{add_database, insert, rows};
use crate::operations::lab::{Host, assert_contains, with_lab};
use crate::postgres_image::{self, TAG};
use crate::pull::has_programs;

/// Builds `tag` from a Dockerfile with these lines.
fn build(host: &Host, tag: &str, lines: &str) {
    host.shell(&format!("mkdir -p source; echo '{lines}' >source/Dockerfile"));
    host.ok(&format!("image build source -t {tag}"));
}

/// Starts a registry on the host's loopback. Those of all hosts have the same content.
fn start_registry(host: &Host) {
    host.shell(
        "echo '{version: 0.1, storage: {filesystem: {rootdirectory: registry}}, http: {addr: \"127.0.0.1:5000\"}}' >registry.yml
         docker-registry serve registry.yml >registry.log 2>&1 &
         curl -s --retry 60 --retry-delay 1 --retry-connrefused http://127.0.0.1:5000/",
    );
}

#[test]
fn rebuilt_cluster_finds_base_images_and_those_of_project_backups() {
    if !has_programs(&["docker-registry", "skopeo", "curl"]) {
        return;
    }
    with_lab(|lab| {
        let host = lab.init("");
        start_registry(&host);
        build(&host, "runtime:1", "FROM shop:1\nRUN touch /runtime");
        host.ok("image save runtime:1 >runtime.tar");
        host.ok("image rm runtime:1");
        host.shell(
            "skopeo --insecure-policy copy --dest-tls-verify=false oci-archive:runtime.tar docker://127.0.0.1:5000/runtime:1",
        );
        host.ok("image pull 127.0.0.1:5000/runtime:1");

        host.ok("backups set --store store");
        host.shell(
            "mkdir wiki; printf 'FROM shop:1\\nRUN echo first >/version\\n' >wiki/Dockerfile
             echo 'services: {web: {build: ., expose: [8080]}}' >wiki/compose.yaml",
        );
        host.ok("deploy -f wiki/compose.yaml");
        host.ok("project backup wiki");
        host.ok("backups run --cluster");
        host.ok("project rm wiki --yes");
        host.ok("backups run --cluster");
        drop(host);

        let mut host = lab.boot(2);
        start_registry(&host);
        host.start("cluster restore --from store --recovery-key-file key --take-over");
        build(&host, "on-pulled:1", "FROM 127.0.0.1:5000/runtime:1\nRUN test -e /runtime");
        build(&host, "on-loaded:1", "FROM shop:1\nRUN test -e /www");

        let copies = "find d2/images -name version";
        assert_eq!(host.shell(copies), "");
        host.ok("project restore wiki --yes");
        assert_eq!(host.ok("exec -a wiki-web -- cat /version"), "first\n");
        assert_ne!(host.shell(copies), "");
    });
}

#[test]
fn rebuilt_cluster_builds_an_earlier_source_again() {
    with_lab(|lab| {
        let deploy = |host: &Host, version: &str| {
            host.shell(&format!("printf 'FROM shop:1\\nRUN echo {version} >/version\\n' >wiki/Dockerfile"));
            host.ok("deploy -f wiki/compose.yaml");
        };
        let host = lab.init("");
        host.ok("backups set --store store");
        host.shell("mkdir wiki; echo 'services: {web: {build: ., expose: [8080]}}' >wiki/compose.yaml");
        deploy(&host, "first");
        deploy(&host, "second");
        host.ok("backups run --cluster");
        drop(host);

        let mut host = lab.boot(2);
        host.start("cluster restore --from store --recovery-key-file key --take-over");
        deploy(&host, "first");
        assert_eq!(host.ok("exec -a wiki-web -- cat /version"), "first\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn postgres_data_keeps_its_base_system_after_its_tag_has_moved() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = lab.init("");
        host.ok(&format!("image load {}", image.display()));
        let on_debian = |release: u32| format!("FROM {TAG}\nENV PG_VERSION=$PG_VERSION-1.pgdg{release}+1");
        build(&host, "pg:1", &on_debian(12));
        add_database(&host, "pg:1");
        insert(&host, 2);
        host.ok("backups run --cluster");
        host.ok("db rm main");
        build(&host, "pg:1", &on_debian(13));
        host.wait_for("volume ls --deleted", "main/data");
        host.ok("image gc");

        assert_contains(&host.fails("db restore main --name back --image pg:1"), "built on Debian 12");
        assert_contains(&host.ok("db restore main --name back 2>&1"), "the trash has the volumes of main");
        assert_contains(&host.ok("exec back -- env"), "pgdg12");
        assert_eq!(rows(&host, "back"), "1\n2\n");

        host.ok("volume undelete main/data");
        let refusal = host.fails("db add postgres main --reuse-volumes --image pg:1");
        assert_contains(&refusal, "the data needs an image built on Debian 12 (sha256:");
        build(&host, "pg:1-bookworm", &on_debian(12));
        host.ok("db upgrade main --image pg:1-bookworm");
        assert_eq!(rows(&host, "main"), "1\n2\n");
    });
}
