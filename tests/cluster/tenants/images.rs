//! Images, build caches, tasks, the registry and git push stay within a tenant.

use crate::harness::{BINARY, Node, on_own_network, text, wait_for};
use crate::image;
use crate::nodes::witness::node;
use crate::stage::SOON;
use crate::traffic::https::has_tools;
use std::process::{Command, Stdio};

/// `ann` owns tenant `a`, `ci` is limited to its app `shop`, and `bob` deploys in tenant `b`.
const SETUP: &str = r#"
admin tenant add a; admin tenant add b
login() { user=$1; shift; as $user login 127.0.0.1 --name $user --token $(token operator "$@"); }
login ann --tenant a --role owner
login ci --tenant a --role deployer --app shop
login bob --tenant b --role deployer
as ann image load ~/image.tar; as bob image load ~/image.tar
cat > Dockerfile <<'END'
FROM base:1
RUN --mount=type=cache,target=/c for file in /c/*; do echo found-$file; done; echo > /c/earlier
COPY page /www/index.html
END
printf 'app = "shop"\n[process.web]\nport = 8080\n' > nodectl.toml
echo one > page
"#;

const FUNCTIONS: &str = r#"
admin() { NODECTL_ADDR=unix://$DATA/api.sock nodectl "$@"; }
as() { home=~/$1; shift; mkdir -p $home; HOME=$home nodectl "$@"; }
token() { admin user token add -o json --kind "$@" | sed -n 's/.*"token": *"\([^"]*\)".*/\1/p'; }
oci() {
    secret=$(cat ~/$1); method=$2; path=$3; shift 3
    curl -sSi --http1.1 --noproxy '*' --cacert $DATA/keys/authority.pem -u ci:$secret -X $method "$@" \
        "https://127.0.0.${NODE:-1}:7400/v2/$path"
}
"#;

struct Workstation {
    home: tempfile::TempDir,
    server: Node,
}

impl Workstation {
    fn new() -> Self {
        let this = Self { home: tempfile::tempdir().unwrap(), server: node(1, &["init"]) };
        let home = this.home.path();
        std::fs::create_dir(home.join("shop")).unwrap();
        std::os::unix::fs::symlink(BINARY, home.join("nodectl")).unwrap();
        image::busybox(home, "base:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);
        this.ok(SETUP);
        this
    }

    fn command(&self, script: &str) -> Command {
        let home = self.home.path();
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("{FUNCTIONS}{script}")]).current_dir(home.join("shop")).env_clear();
        command.env("PATH", format!("{}:{}", home.display(), std::env::var("PATH").unwrap()));
        command.env("HOME", home).env("DATA", &self.server.data).env("GIT_CONFIG_NOSYSTEM", "1");
        command.env("GIT_TERMINAL_PROMPT", "0").stdin(Stdio::null());
        command
    }

    fn run(&self, script: &str) -> Result<String, String> {
        let output = self.command(script).output().unwrap();
        let all = text(&output.stdout) + &text(&output.stderr);
        if output.status.success() { Ok(all) } else { Err(all) }
    }

    #[track_caller]
    fn ok(&self, script: &str) -> String {
        self.run(script).unwrap_or_else(|output| panic!("{script}: {output}"))
    }

    #[track_caller]
    fn prints(&self, script: &str, expected: &str) {
        let output = self.ok(script);
        assert!(output.contains(expected), "{script}: {output}");
    }

    #[track_caller]
    fn omits(&self, script: &str, unwanted: &str) {
        let output = self.ok(script);
        assert!(!output.contains(unwanted), "{script}: {output}");
    }

    #[track_caller]
    fn fails(&self, script: &str, cause: &str) {
        let output = self.run(script).expect_err(script);
        assert!(output.contains(cause), "{script}: {output}");
    }

    /// The first value after `label` in the output.
    fn word_after(&self, script: &str, label: &str) -> String {
        let output = self.ok(script);
        let rest = output.split_once(label).unwrap_or_else(|| panic!("{script}: {output}")).1;
        rest.split(['"', ' ', '\r', '\n']).find(|word| word.len() > 1).unwrap().to_owned()
    }
}

fn check_builds(at: &Workstation) {
    let digest = at.word_after("as ann image build -t blog:1 -o json", "\"image\"");
    at.prints("as bob image build -t blog:2", "found-/c/*");
    at.ok("as bob image build prune");
    at.omits("as bob image build -t blog:2; as bob image rm blog:2", "cached");
    at.prints("as ann image build -t blog:1", "cached");

    for command in ["image show", "image save", "deploy --name blog --image"] {
        at.fails(&format!("as bob {command} {digest}"), "there is no image");
    }
    at.fails(&format!("echo FROM {digest} | as bob image build -f -"), "there is no image");

    let task = at.word_after("as ann job task ls -o json", "\"id\"");
    for user in ["bob", "ci"] {
        at.omits(&format!("as {user} job task ls"), &task);
        at.fails(&format!("as {user} job task logs {task}"), "not found");
    }
}

fn check_app_token(at: &Workstation) {
    at.ok("as ann deploy --image blog:1 --port 8080 --detach; as ci deploy");
    at.omits("as ci image ls", "blog");
    at.fails("as ci image build -t blog:1", "limited to app shop");
    at.fails("as ci image load ~/image.tar", "limited to app shop");
    at.fails("as ci deploy --name shop --image blog:1", "limited to app shop");
    at.fails("echo FROM blog:1 | as ci image build -f -", "limited to app shop");
    at.fails("as ci run -a blog true", "role deployer");

    at.ok("as vic login 127.0.0.1 --name vic --token $(token operator --tenant a --role viewer)");
    at.fails("as vic image save shop:nodectl-build -o ~/saved.tar", "needs the role deployer");
    at.fails("as vic image save blog:1 -o ~/saved.tar", "needs the role deployer");
    at.ok("as ci image save shop:nodectl-build -o ~/own.tar");
    at.ok("as ann image load ~/image.tar; as vic image save base:1 -o ~/saved.tar");
}

fn check_registry(at: &Workstation) {
    at.ok("token push --tenant a --role viewer > ~/viewer; token push --tenant a --app shop > ~/pusher");
    at.ok("token push --tenant b > ~/other; token push --role deployer > ~/default; token push --tenant a > ~/own");
    at.fails("admin user token add --kind push --role administrator", "never an administrator's");

    let blob = at.word_after("oci viewer GET blog/manifests/1", "\"digest\"");
    for (request, status) in [
        (format!("viewer GET blog/blobs/{blob}"), 200),
        ("viewer POST blog/blobs/uploads/".into(), 403),
        ("pusher GET blog/manifests/1".into(), 403),
        (format!("pusher POST 'shop/blobs/uploads/?mount={blob}&from=blog'"), 202),
        (format!("other GET blog/blobs/{blob}"), 404),
        (format!("other POST 'x/blobs/uploads/?mount={blob}&from=blog'"), 202),
        (format!("other POST 'x/blobs/uploads/?mount={blob}'"), 202),
        (format!("own POST 'x/blobs/uploads/?mount={blob}' -H nodectl-tenant:a"), 201),
        ("other GET blog/manifests/1 -H nodectl-tenant:a".into(), 403),
        ("default GET blog/manifests/1".into(), 404),
        ("default GET blog/manifests/1 -H nodectl-tenant:a".into(), 403),
        ("own GET blog/manifests/1 -H nodectl-tenant:a".into(), 200),
    ] {
        at.prints(&format!("oci {request}"), &format!("HTTP/1.1 {status}"));
    }

    at.omits("oci pusher GET _catalog", "blog");
    at.ok("oci pusher GET shop/manifests/nodectl-build | tail -n 1 > ~/manifest");
    at.prints("oci pusher PUT shop/manifests/2 --data-binary @$HOME/manifest -H Expect:", "HTTP/1.1 201");
    at.ok("as ci deploy --image shop:2 --detach");
    at.prints("as ann audit", "Oci/Push");
}

#[test]
fn images_caches_and_tasks_stay_within_a_tenant_and_an_apps_token_within_its_app() {
    on_own_network(|| {
        let at = Workstation::new();
        check_builds(&at);
        check_app_token(&at);
        check_registry(&at);
    });
}

/// Pushes the file `blob` to `chart:1` of tenant `b`, as content that is no image.
const PUSH_CHART: &str = r#"
digest=sha256:$(sha256sum < blob | cut -c-64)
oci other POST "chart/blobs/uploads/?digest=$digest" --data-binary @blob -H Expect:
printf '{"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json", "layers": [],
    "config": {"mediaType": "application/x-chart", "digest": "%s", "size": %s}}' $digest $(wc -c < blob) |
    oci other PUT chart/manifests/1 --data-binary @- -H Content-Type:application/vnd.oci.image.manifest.v1+json
"#;

#[test]
fn the_image_quota_covers_builds_loads_and_pushed_content_that_is_no_image() {
    on_own_network(|| {
        let at = Workstation::new();
        let refusal = "would exceed the quota of tenant b: the image quota is 100 kB";
        at.ok("admin tenant quota b --images 100kB; token push --tenant b > ~/other");

        at.ok("head -c 60000 /dev/urandom > blob");
        at.prints(PUSH_CHART, refusal);
        at.fails("as bob image build -t blog:1", refusal);

        at.ok("as bob image rm base:1");
        at.fails("as bob image load ~/image.tar", refusal);
        at.omits(PUSH_CHART, "errors");
        at.prints("as bob tenant quota b -o json", "\"image_bytes\": 60");

        at.ok("head -c 200000 /dev/urandom > blob");
        at.prints(PUSH_CHART, "the blob is larger than the image quota of tenant b");
    });
}

const GIT_SETUP: &str = r#"
ssh-keygen -q -t ed25519 -N '' -C laptop -f ~/key
git config --global user.name Bob
git config --global user.email bob@example.com
git config --global core.sshCommand "ssh -F none -i $HOME/key -o IdentitiesOnly=yes -o BatchMode=yes \
    -o UserKnownHostsFile=$HOME/known -o StrictHostKeyChecking=accept-new"
git config --global http.sslCAInfo $DATA/keys/authority.pem
git init -q -b main; git add .; git commit -qm one
as bob git key add ~/key.pub
as ann git key add ~/key.pub --app other --name spare
"#;

#[test]
#[ignore = "long: just test-full"]
fn a_push_has_the_pushers_rights_and_ends_when_the_pusher_is_removed() {
    if !has_tools(&["git", "ssh"]) {
        return;
    }
    on_own_network(|| {
        let at = Workstation::new();
        at.ok(GIT_SETUP);
        at.prints("as bob git remote", ":7422/b/shop.git");
        at.omits("as ann git key ls", "laptop");
        wait_for("the SSH port", SOON, || at.run("git ls-remote nodectl 2>&1 | grep 'key is accepted'"));
        at.ok("git push nodectl main; as bob status shop");
        at.fails("git push ssh://git@127.0.0.1:7422/a/shop.git main", "needs the role deployer");
        at.ok("as ann git key rm spare; ssh-keygen -q -t ed25519 -N '' -f ~/unused; as ann git key add ~/unused.pub");
        at.fails("git push ssh://git@127.0.0.1:7422/shop.git main", "/TENANT/shop.git");
        at.prints("admin --tenant b audit -o json | grep Git/Push", "key SHA256:");

        let https = "git push https://git:$(token push --tenant a --app shop)@127.0.0.1:7400/git";
        at.ok(&format!("{https}/shop.git main; as ann status shop"));
        at.fails(&format!("{https}/blog.git main"), "needs the role deployer");
        at.prints("as ann audit", "Git/Push");

        at.ok("echo 'userns = \"host\"' >> nodectl.toml; git commit -qam host");
        at.fails("git push nodectl main", "administrator");
        at.ok(
            "git reset --hard HEAD~; echo 'RUN /bin/busybox sleep 600' >> Dockerfile; git commit -qam slow",
        );
        let mut push = at.command("git push nodectl main 2>/dev/null").spawn().unwrap();
        let running = "admin --tenant b job task ls | grep running";
        wait_for("the build", SOON, || at.run(running));
        at.ok("admin --tenant b user rm bob");
        wait_for("the push to end", SOON, || push.try_wait().unwrap().ok_or_else(|| "it runs".to_owned()));
        assert!(!push.wait().unwrap().success());
        wait_for("the build to end", SOON, || at.run(&format!("! {running}")));
        at.fails("git push nodectl main", "Permission denied");
        at.prints("admin --tenant b git key ls", "inactive");
        at.ok("admin --tenant b git key rm laptop");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn forwarded_call_keeps_its_tenant_and_app_scope() {
    on_own_network(|| {
        let at = Workstation::new();
        let _second = node(2, &["join", "127.0.0.1", "--token", at.word_after("token server", "").as_str()]);
        at.ok("export NODECTL_ADDR=https://127.0.0.1; as ci image build; as ann image build -t blog:1");
        at.ok("as ann deploy --image blog:1 --port 8080 --detach");
        // A build runs where the previous one did.
        let second = "export NODECTL_ADDR=https://127.0.0.2;";
        at.prints(&format!("{second} as ci image build"), "on node-1");
        at.prints(&format!("{second} as ci job task logs"), "cached");
        at.fails(&format!("{second} echo FROM blog:1 | as ci image build -f -"), "limited to app shop");
        at.ok(&format!("{second} as ci image build prune"));
        at.omits("as ci image build", "cached");
        at.prints("as ann image build -t blog:1", "cached");

        at.ok("token push --tenant b > ~/other");
        let upload = at.word_after("oci other POST x/blobs/uploads/", "location: /v2/");
        let digest = "sha256:$(sha256sum < page | cut -c-64)";
        let finish = format!("NODE=2; oci other PUT {upload}?digest={digest} --data-binary @page");
        at.prints(&finish, "HTTP/1.1 201");
        at.prints(&format!("oci other GET x/blobs/{digest}"), "\r\n\r\none");
    });
}

/// The stack's `bash` lists the variables that buildpacks would get, and fails.
const LISTING_STACK: &str = r#"
as ann deploy
printf '#!/bin/sh\ncd /tmp/platform/env; echo variables: * .; exit 1\n' > bash
printf 'FROM base:1\nCOPY --chmod=755 bash /bin/\n' | as ann image build -f - -t stack:1
rm Dockerfile
echo own-value | as ann secret set OWN -a shop --no-deploy
echo other-value | as ann secret set other
printf 'app = "shop"\nenv.PLAIN = "1"\nenv.OTHER.secret = "other"\nbuild.stack = "stack:1"\n' > nodectl.toml
"#;

#[test]
fn buildpacks_get_only_the_secrets_that_the_caller_could_deploy() {
    on_own_network(|| {
        let at = Workstation::new();
        at.ok(LISTING_STACK);
        at.fails("as ann image build", "variables: OTHER OWN PLAIN .");
        at.fails("as ci image build", "variables: OWN PLAIN .");
        at.fails("as ann preview add one", "variables: PLAIN .");
        at.fails("as ann preview add two --preview-secret other", "variables: OTHER PLAIN .");
    });
}
