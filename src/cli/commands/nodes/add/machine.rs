//! The steps that `node add` runs on one machine.

use super::binary::{Binary, architecture_of_machine};
use super::member::{MemberFlags, quoted};
use super::ssh::{Destination, Reply, Session, SshArguments};
use crate::commands::nodes::service::{UNIT_PATH, data_dir_of};
use crate::output::warning_in;
use anyhow::{Context, bail};
use nodectl_model::cluster::addresses::DETECTED_LABEL;
use nodectl_model::ids::NodeName;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

const INSTALLED: &str = "/usr/local/bin/nodectl";
/// Beside its destination, so that it is installed by a rename, and `/tmp` may forbid programs.
const STAGED: &str = "/usr/local/bin/.nodectl.$$";

/// Prints the lines that [`Facts::parse`] reads. The unit's command follows them.
const INSPECT: &str = r#"echo "system $(uname -s) $(uname -m)"
echo "hostname $(uname -n)"
echo addresses $(hostname -I 2>/dev/null) $(ip -o addr show scope global 2>/dev/null | awk '{ sub("/.*", "", $4); print $4 }')
if [ -d /run/systemd/system ]; then echo systemd; fi
for file in /usr/local/bin/nodectl /usr/bin/nodectl; do
    if [ -x $file ]; then echo "installed $file $(sha256sum <$file | cut -d' ' -f1) $($file --version | cut -d' ' -f2)"; fi
done"#;

#[derive(Debug, Serialize)]
pub struct StepError {
    pub host: String,
    pub step: &'static str,
    pub message: String,
}

impl fmt::Display for StepError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: step \"{}\" failed: {}", self.host, self.step, self.message)
    }
}

/// Attributes an error to a step on a machine.
pub fn step(
    destination: &Destination,
    step: &'static str,
) -> impl FnOnce(anyhow::Error) -> StepError + use<> {
    let host = destination.text.clone();
    move |error| StepError { host, step, message: format!("{error:#}") }
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Facts {
    system: String,
    machine: String,
    hostname: String,
    addresses: Vec<IpAddr>,
    has_systemd: bool,
    installed: Vec<Installed>,
    /// The `ExecStart=` line of the service.
    unit: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
struct Installed {
    path: String,
    sha256: String,
    version: String,
}

impl Facts {
    fn parse(text: &str) -> Self {
        let mut facts = Self::default();
        for line in text.lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["system", system, machine] => {
                    (facts.system, facts.machine) = (system.into(), machine.into())
                }
                ["hostname", name] => facts.hostname = name.into(),
                ["addresses", ref addresses @ ..] => {
                    facts.addresses = addresses.iter().filter_map(|address| address.parse().ok()).collect();
                }
                ["systemd"] => facts.has_systemd = true,
                ["installed", path, sha256, version] => {
                    facts.installed.push(Installed {
                        path: path.into(),
                        sha256: sha256.into(),
                        version: version.into(),
                    });
                }
                _ if line.starts_with("ExecStart=") => facts.unit = Some(line.to_owned()),
                _ => {}
            }
        }
        facts
    }

    /// Chooses the program for a new node.
    fn source<'a>(&'a self, binaries: &'a [Binary]) -> anyhow::Result<Source<'a>> {
        let Some(architecture) = architecture_of_machine(&self.machine).filter(|_| self.system == "Linux")
        else {
            bail!("a node needs Linux on amd64 or arm64, and this is {} on {}", self.system, self.machine);
        };
        if !self.has_systemd {
            bail!(
                "the machine does not use systemd: run `nodectl init` or `nodectl join` there under its own supervisor"
            );
        }

        let binary = binaries.iter().find(|binary| binary.architecture == architecture);
        let is_right = |installed: &&Installed| match binary {
            Some(binary) => installed.sha256 == binary.sha256,
            None => installed.version == env!("CARGO_PKG_VERSION"),
        };
        match (self.installed.iter().find(is_right), binary) {
            (Some(installed), _) => Ok(Source::Installed(&installed.path)),
            (None, Some(binary)) => Ok(Source::Copy(binary)),
            (None, None) => bail!(
                "the machine is linux/{architecture}, and no binary for that is at hand: name one with --binary FILE, \
                 or install nodectl {} there",
                env!("CARGO_PKG_VERSION")
            ),
        }
    }
}

enum Source<'a> {
    Installed(&'a str),
    Copy(&'a Binary),
}

#[derive(Deserialize)]
struct DoctorReport {
    checks: Vec<DoctorCheck>,
}

#[derive(Deserialize)]
struct DoctorCheck {
    name: String,
    detail: String,
    fix: Option<String>,
    is_failure: bool,
}

pub struct Machine {
    pub destination: Destination,
    /// The id of its node, if it has one.
    pub node: Option<String>,
    /// The addresses at which ssh reached it over the internet.
    pub public_addresses: Vec<IpAddr>,
    session: Session,
    facts: Facts,
    /// These two are words of the shell.
    data_dir: String,
    program: String,
}

impl Machine {
    /// Logs in and looks at the machine, without changing it.
    pub async fn connect(
        destination: &Destination,
        ssh: &SshArguments,
        flags: &MemberFlags,
        may_ask: bool,
    ) -> Result<Self, StepError> {
        let mut session = Session::open(destination, ssh).await.map_err(step(destination, "connect"))?;
        // sudo removes this variable.
        let connection =
            session.check("echo \"$SSH_CONNECTION\"").await.map_err(step(destination, "connect"))?;
        session.become_root(&destination.text, may_ask).await.map_err(step(destination, "sudo"))?;

        let mut machine =
            Self::inspect(destination, session, flags).await.map_err(step(destination, "inspect"))?;
        if let Some(route) = destination.route(ssh).await {
            machine.public_addresses = route.public_addresses(&machine.facts.addresses, &connection).await;
        }
        Ok(machine)
    }

    async fn inspect(
        destination: &Destination,
        mut session: Session,
        flags: &MemberFlags,
    ) -> anyhow::Result<Self> {
        let facts = Facts::parse(
            &session.check(&format!("{INSPECT}\ngrep -s ^ExecStart= {UNIT_PATH} || true")).await?,
        );
        let unit = facts.unit.as_deref();
        let data_dir =
            unit.and_then(data_dir_of).map_or(flags.data_dir().to_owned(), |dir| dir.display().to_string());
        let program =
            unit.and_then(|line| shlex::split(line.strip_prefix("ExecStart=")?)?.into_iter().next());

        let mut machine = Self {
            destination: destination.clone(),
            node: None,
            public_addresses: Vec::new(),
            session,
            data_dir: quoted(&[data_dir])?,
            program: quoted(&[program.unwrap_or_else(|| INSTALLED.to_owned())])?,
            facts,
        };
        machine.read_node_id().await?;
        Ok(machine)
    }

    async fn read_node_id(&mut self) -> anyhow::Result<()> {
        let dir = &self.data_dir;
        let script = format!(
            "if [ -e {dir}/node.toml ]; then sed -n 's/^node //p' {dir}/identity; elif [ -e {dir}/identity ]; then echo alone; fi"
        );

        match self.session.check(&script).await?.as_str() {
            "" => Ok(()),
            "alone" => bail!(
                "it has a standalone node, as from `nodectl dev`, in {dir}: delete that with \
                 `sudo nodectl node service uninstall --delete-data` there"
            ),
            id => {
                self.node = Some(id.to_owned());
                Ok(())
            }
        }
    }

    /// A unit whose data directory was wiped does not count.
    pub fn has_service(&self) -> bool {
        self.facts.unit.is_some() && self.node.is_some()
    }

    /// The name of its node, unless `--name` gives another.
    pub fn default_name(&self) -> String {
        NodeName::label_of_host(&self.facts.hostname)
    }

    pub fn has_address(&self, address: IpAddr) -> bool {
        self.facts.addresses.contains(&address) || self.public_addresses.contains(&address)
    }

    /// The value of the label with its public addresses, if it has some.
    pub fn detected_label(&self) -> Option<String> {
        let addresses: Vec<String> = self.public_addresses.iter().map(ToString::to_string).collect();
        (!addresses.is_empty()).then(|| addresses.join(","))
    }

    /// The flag that gives a new node that label.
    pub fn label_flag(&self) -> Option<String> {
        self.detected_label().map(|value| format!("--label={DETECTED_LABEL}={value}"))
    }

    /// Fails unless the machine can take a node with one of `binaries`.
    pub fn check_platform(&self, binaries: &[Binary]) -> Result<(), StepError> {
        self.facts.source(binaries).map(drop).map_err(step(&self.destination, "inspect"))
    }

    /// Copies the binary and runs its `doctor`. It is installed only if that passes. Returns the warnings.
    pub async fn prepare(
        &mut self,
        binaries: &[Binary],
        flags: &MemberFlags,
    ) -> Result<Vec<String>, StepError> {
        let (destination, session) = (&self.destination, &mut self.session);
        if self.facts.unit.is_some() {
            // The service of a wiped node keeps restarting, and its proxy may still hold the ports.
            let script = "systemctl stop nodectl\nsystemctl stop nodectl-workloads || true";
            session.check(script).await.map_err(step(destination, "service"))?;
        }

        let binary = match self.facts.source(binaries).map_err(step(destination, "inspect"))? {
            Source::Copy(binary) => binary,
            Source::Installed(path) => {
                self.program = path.to_owned();
                return doctor(session, path, flags).await.map_err(step(destination, "doctor"));
            }
        };

        stage(session, binary).await.map_err(step(destination, "copy"))?;
        let warnings = doctor(session, STAGED, flags).await.map_err(step(destination, "doctor"))?;
        session.check(&format!("mv -f {STAGED} {INSTALLED}")).await.map_err(step(destination, "copy"))?;

        self.program = INSTALLED.to_owned();
        Ok(warnings)
    }

    /// Creates a cluster. The reply has the recovery key, even if the service then failed to start.
    pub async fn init(&mut self, flags: &[String]) -> anyhow::Result<Reply> {
        let reply = self
            .session
            .run(&format!("{} init --service --no-tokens {}", self.program, quoted(flags)?))
            .await?;
        // The reply must reach the caller. A lost connection also fails the next step.
        _ = self.read_node_id().await;
        Ok(reply)
    }

    /// Returns the warnings and notes of `join`.
    pub async fn join(&mut self, server: &str, token: &str, flags: &[String]) -> anyhow::Result<Vec<String>> {
        let output = self.session.check(&join_script(&self.program, server, token, flags)?).await?;
        self.read_node_id().await?;

        let remark = |line: &str| warning_in(line).or_else(|| line.strip_prefix("note: ").map(str::to_owned));
        Ok(output.lines().filter_map(remark).collect())
    }

    /// Makes sure that the service of an enrolled node runs. Its binary stays: that is for `nodectl cluster upgrade`.
    pub async fn start(&mut self) -> Result<(), StepError> {
        let mut script = "systemctl enable --now nodectl".to_owned();
        if !self.has_service() {
            script = format!("{} node service install --data-dir {}\n{script}", self.program, self.data_dir);
        }
        self.session.check(&script).await.map(drop).map_err(step(&self.destination, "service"))
    }

    /// Restarts the node with another cluster address. Its containers keep running.
    pub async fn advertise(&mut self, address: SocketAddr) -> anyhow::Result<()> {
        let change =
            format!("{} node address --data-dir {} --advertise '{address}'", self.program, self.data_dir);
        // The node also starts again after a failed change.
        let script = format!(
            "systemctl stop nodectl\nstatus=0\n{change} || status=$?\nsystemctl start nodectl\nexit $status"
        );
        self.session.check(&script).await.map(drop)
    }

    /// Creates a token for one login, and returns it with the addresses of the servers.
    pub async fn create_login_token(&mut self) -> anyhow::Result<(String, Vec<String>)> {
        #[derive(Deserialize)]
        struct Created {
            token: String,
            addresses: Vec<String>,
        }

        let (program, dir) = (&self.program, &self.data_dir);
        // A server of the previous release has neither option, and makes a lasting administrator without them.
        let script = format!(
            "rights='--role administrator --login-expires never'\n\
             case $({program} --version) in *' 0.8.'*) rights= ;; esac\n\
             {program} --addr unix://{dir}/api.sock user token add --kind operator $rights --uses 1 --expires 10m -o json"
        );
        let output = self.session.check(&script).await?;
        let created: Created = json_in(&output).context("the server printed no token")?;
        Ok((created.token, created.addresses))
    }

    pub async fn close(self) {
        self.session.close().await;
    }
}

/// `printf` is built into the shell, so the token is in no process's arguments.
pub fn join_script(program: &str, server: &str, token: &str, flags: &[String]) -> anyhow::Result<String> {
    let (server, token) = (shlex::try_quote(server)?, shlex::try_quote(token)?);
    Ok(format!("printf %s {token} | {program} join {server} --token - --service {}", quoted(flags)?))
}

async fn stage(session: &mut Session, binary: &Binary) -> anyhow::Result<()> {
    session.check("mkdir -p /usr/local/bin").await?;
    session.upload(STAGED, &binary.content).await?;

    if !session.check(&format!("chmod 755 {STAGED}\nsha256sum <{STAGED}")).await?.starts_with(&binary.sha256)
    {
        bail!("the copy has another checksum than the original");
    }
    Ok(())
}

/// Returns the warnings.
async fn doctor(session: &mut Session, program: &str, flags: &MemberFlags) -> anyhow::Result<Vec<String>> {
    let reply =
        session.run(&format!("{program} node doctor -o json {}", quoted(&flags.of_doctor())?)).await?;
    let Some(report) = json_in::<DoctorReport>(&reply.text) else {
        reply.require_success().context("the binary does not run there")?;
        bail!("the binary printed no report: is it nodectl?");
    };

    let describe =
        |check: &DoctorCheck| Some(format!("{}: {}; {}", check.name, check.detail, check.fix.as_ref()?));
    let failures: Vec<String> =
        report.checks.iter().filter(|check| check.is_failure).filter_map(describe).collect();
    if !failures.is_empty() {
        bail!("{}", failures.join("\n"));
    }
    Ok(report.checks.iter().filter_map(describe).collect())
}

/// The JSON document in output that also has lines of standard error.
fn json_in<T: serde::de::DeserializeOwned>(output: &str) -> Option<T> {
    serde_json::Deserializer::from_str(&output[output.find("{\n")?..]).into_iter().next()?.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(facts: &str) -> Result<String, String> {
        let binaries = [Binary { architecture: "amd64", content: Vec::new(), sha256: "aa".into() }];
        match Facts::parse(facts).source(&binaries) {
            Ok(Source::Installed(path)) => Ok(path.to_owned()),
            Ok(Source::Copy(_)) => Ok("copy".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn binary_is_copied_unless_the_right_one_is_there() {
        let version = env!("CARGO_PKG_VERSION");
        for (machine, sha256, expected) in [
            ("x86_64", "aa", "/usr/bin/nodectl"),
            ("x86_64", "bb", "copy"),
            ("aarch64", "bb", "/usr/bin/nodectl"),
        ] {
            let facts =
                format!("system Linux {machine}\nsystemd\ninstalled /usr/bin/nodectl {sha256} {version}");
            assert_eq!(source(&facts).as_deref(), Ok(expected), "{facts}");
        }
    }

    #[test]
    fn unsuitable_machine_is_refused_with_the_reason() {
        for (facts, reason) in [
            ("system Linux aarch64\nsystemd", "--binary FILE"),
            ("system Linux aarch64\nsystemd\ninstalled /usr/bin/nodectl bb 0.1.0", "linux/arm64"),
            ("system Linux armv7l\nsystemd", "Linux on armv7l"),
            ("system FreeBSD amd64", "FreeBSD on amd64"),
            ("system Linux x86_64", "does not use systemd"),
        ] {
            assert!(source(facts).unwrap_err().contains(reason), "{facts}");
        }
    }

    #[test]
    fn json_is_found_between_other_lines() {
        let output = "warning: {x}\n{\n  \"checks\": []\n}\nerror: 1 of 9 checks failed";
        assert!(json_in::<DoctorReport>(output).unwrap().checks.is_empty());
    }
}
