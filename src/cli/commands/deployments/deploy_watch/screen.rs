//! Displays rollout progress: redrawn in place on a terminal, one line per event elsewhere.

use crate::output::{Out, Tone, plain, say, shows_progress, states};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use nodectl_proto::v1::exit::Exit;
use nodectl_proto::v1::{Deployment, DeploymentProgress, Desired, Instance, Phase, Stage};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The process name of `release_command`.
const RELEASE: &str = "release";

pub enum Screen {
    Drawn(TerminalProgress),
    Told(RefCell<PrintedProgress>),
    /// Other apps roll out at the same time, so only long waits are shown, with the app's name.
    Shared {
        app: String,
        reason: RefCell<String>,
    },
    /// The output is JSON, so no progress is displayed.
    Silent,
}

impl Screen {
    pub fn new(out: &Out) -> Self {
        match () {
            () if out.is_json() => Screen::Silent,
            () if shows_progress(out) => Screen::Drawn(TerminalProgress::new()),
            () => Screen::Told(RefCell::default()),
        }
    }

    /// Whether progress is redrawn in place, which also shows a lost connection to the node.
    pub fn is_drawn(&self) -> bool {
        matches!(self, Screen::Drawn(_))
    }

    pub fn show(&self, progress: &DeploymentProgress) {
        match self {
            Screen::Drawn(drawn) => drawn.draw(progress),
            Screen::Told(printed) => {
                printed.borrow_mut().new_lines(progress).iter().for_each(|line| say(Tone::Plain, line))
            }
            Screen::Shared { .. } | Screen::Silent => {}
        }
    }

    /// Logs the reason for a long wait. A terminal shows it all the time.
    pub fn show_stall(&self, reason: &str) {
        if let Screen::Shared { app, reason: shown } = self
            && !reason.is_empty()
            && shown.replace(reason.to_owned()) != reason
        {
            say(Tone::Plain, &format!("  {app} is waiting: {}", plain(reason)));
        }
        if let Screen::Told(printed) = self
            && !reason.is_empty()
            && printed.borrow().asked != reason
        {
            say(Tone::Plain, &format!("  waiting: {}", plain(reason)));
            reason.clone_into(&mut printed.borrow_mut().asked);
        }
    }

    /// Shows a status message that is not about the rollout itself.
    pub fn notice(&self, text: &'static str) {
        if let Screen::Drawn(drawn) = self {
            drawn.head.set_message(text);
        }
    }

    pub fn clear(&self) {
        if let Screen::Drawn(drawn) = self {
            drawn.instances.borrow().values().for_each(ProgressBar::finish_and_clear);
            drawn.zones.finish_and_clear();
            drawn.head.finish_and_clear();
        }
    }
}

/// Progress bars: the wait reason, the zones, then one line per instance.
pub struct TerminalProgress {
    bars: MultiProgress,
    head: ProgressBar,
    zones: ProgressBar,
    instances: RefCell<BTreeMap<u64, ProgressBar>>,
}

impl TerminalProgress {
    fn new() -> Self {
        let bars = MultiProgress::new();
        let head = bars.add(ProgressBar::new_spinner());
        // Wrapped, not truncated: the message often ends in a command to copy.
        head.set_style(style("{spinner} {msg} {elapsed}"));
        head.enable_steady_tick(Duration::from_millis(100));
        Self { bars, head, zones: ProgressBar::hidden(), instances: RefCell::default() }
    }

    fn draw(&self, progress: &DeploymentProgress) {
        let deployment = progress.deployment.clone().unwrap_or_default();
        let waiting_for = if progress.waiting_for.is_empty() { "rolling out" } else { &progress.waiting_for };
        let mut own = progress.instances.iter().filter(|instance| instance.release == deployment.release);
        let port_warning = own.find_map(|instance| wrong_port(progress, instance));
        let waiting_for = &crate::advice::qualify(port_warning.as_deref().unwrap_or(waiting_for));
        self.head.set_message(match Stage::try_from(deployment.stage) {
            Ok(Stage::Preparing | Stage::Trial) => {
                format!("{}: {}", states::stage(deployment.stage), plain(waiting_for))
            }
            _ => plain(waiting_for),
        });

        let zones = zones(progress);
        if zones.len() > 1 {
            if self.zones.is_hidden() {
                self.bars.insert_after(&self.head, self.zones.clone());
                self.zones.set_style(style("  {wide_msg}"));
            }
            let zone_counts = zones.iter().map(|(zone, (ready, all))| format!("{zone} {ready}/{all} ready"));
            self.zones.set_message(plain(&zone_counts.collect::<Vec<_>>().join("  ")));
            self.zones.tick();
        }

        let mut shown = self.instances.borrow_mut();
        shown.retain(|id, bar| {
            let stays = progress.instances.iter().any(|instance| instance.id == *id);
            if !stays {
                bar.finish_and_clear();
                self.bars.remove(bar);
            }
            stays
        });

        for instance in &progress.instances {
            let bar = shown.entry(instance.id).or_insert_with(|| {
                let bar = self.bars.add(ProgressBar::new_spinner());
                bar.set_style(style("  {wide_msg}"));
                bar
            });
            bar.set_message(instance_line(instance, &place(progress, instance)));
            bar.tick();
        }
    }
}

fn instance_line(instance: &Instance, place: &str) -> String {
    let (state, _) = states::instance_state(instance);
    let state = if instance.process == RELEASE && state == "not ready" { "running" } else { state };
    let (label, release) = (states::instance_label(instance), format!("v{}", instance.release));
    let line =
        format!("{label:<10} {release:<5} {state:<10} {place:<10} {}", states::instance_note(instance));
    plain(line.trim_end())
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is constant and good")
}

/// Progress that has been printed already, so that only changes follow.
#[derive(Default)]
pub struct PrintedProgress {
    stage: Option<String>,
    asked: String,
    instances: BTreeMap<u64, String>,
}

impl PrintedProgress {
    /// Returns the lines that have not been printed yet.
    fn new_lines(&mut self, progress: &DeploymentProgress) -> Vec<String> {
        let deployment = progress.deployment.clone().unwrap_or_default();
        if deployment.reasons().has(nodectl_model::reason::Reason::OnlyRoutes) {
            return Vec::new();
        }

        let mut lines = Vec::new();
        let stage = stage_text(&deployment).filter(|_| !progress.over);
        if stage.is_some() && stage != self.stage {
            lines.extend(stage.clone());
            self.stage = stage;
        }

        // Print waits that need a user action. Other waits are reported only when they end.
        if progress.waiting_for.contains("`nodectl ") && progress.waiting_for != self.asked {
            lines.push(format!("  {}", crate::advice::qualify(&plain(&progress.waiting_for))));
            self.asked.clone_from(&progress.waiting_for);
        }

        for instance in progress.instances.iter().filter(|instance| instance.release == deployment.release) {
            let Some(outcome) = outcome_line(progress, instance) else { continue };
            if self.instances.get(&instance.id) != Some(&outcome) {
                lines.push(plain(&outcome));
                self.instances.insert(instance.id, outcome);
            }
        }

        lines
    }
}

/// Returns a log line for an instance's outcome; `None` for intermediate states.
fn outcome_line(progress: &DeploymentProgress, instance: &Instance) -> Option<String> {
    let place = place(progress, instance);
    let seen = instance.observed.as_ref()?;
    let name = match instance.process.as_str() {
        RELEASE => "the release command".to_owned(),
        _ => states::instance_label(instance),
    };

    let exit = seen.last_exit.as_ref().and_then(|exit| exit.exit.as_ref());
    match Phase::try_from(seen.phase).ok()? {
        _ if seen.ready => Some(format!("  {name} is ready on {place}")),
        Phase::Stopped if instance.process == RELEASE && exit == Some(&Exit::Code(0)) => {
            Some(format!("  {name} is done"))
        }
        // Include the attempt, so that a repeated exit is printed again.
        Phase::Backoff | Phase::Stopped => {
            let exit = states::exit_text(exit?);
            Some(format!("  {name} on {place} {exit} (attempt {})", seen.attempt))
        }
        Phase::Starting if seen.reasons().awaits_page() => {
            let app = instance.app.as_ref().map_or("", |key| key.app.as_str());
            let advice =
                nodectl_model::app::front_page::maintenance_advice(app, &instance.process, seen.reasons());
            let advice = advice.map(|advice| format!("; {advice}")).unwrap_or_default();
            Some(format!("  {name} on {place}: {}{advice}", seen.message))
        }
        _ => wrong_port(progress, instance).map(|warning| format!("  {warning}")),
    }
}

/// Explains a starting instance that listens on another port. The rollout still waits for it, because many apps
/// open a port for metrics or debugging long before their main one.
fn wrong_port(progress: &DeploymentProgress, instance: &Instance) -> Option<String> {
    // The instance that probed an assumed port is replaced once the app has the real one.
    if instance.desired() == Desired::Stop {
        return None;
    }

    // An instance is `Running` only after its first passed health check.
    let seen = instance.observed.as_ref().filter(|seen| seen.phase() == Phase::Starting)?;
    let mut fix = seen.reasons().port_advice(&instance.process)?;
    if progress.is_finding_port && instance.process == "web" {
        fix = "it gets that port".to_owned();
    }
    Some(format!(
        "{}: {}; unless it is still starting, {fix}",
        states::instance_label(instance),
        seen.message
    ))
}

/// `node-2 (zone-b)`; the zone only where there are several.
fn place(progress: &DeploymentProgress, instance: &Instance) -> String {
    let zones: BTreeSet<&str> = progress.nodes.iter().map(|node| node.zone.as_str()).collect();
    match progress.nodes.iter().find(|node| node.id == instance.node_id) {
        Some(node) if zones.len() > 1 => format!("{} ({})", node.name, node.zone),
        Some(node) => node.name.clone(),
        None => String::new(),
    }
}

/// Counts the new release's ready and total instances per zone.
pub fn zones(progress: &DeploymentProgress) -> BTreeMap<String, (u32, u32)> {
    let release = progress.deployment.as_ref().map(|deployment| deployment.release);
    let zone_of: BTreeMap<&str, &str> =
        progress.nodes.iter().map(|node| (node.id.as_str(), node.zone.as_str())).collect();

    // Include zones that have no instances yet.
    let mut zones: BTreeMap<String, (u32, u32)> =
        zone_of.values().map(|zone| ((*zone).to_owned(), (0, 0))).collect();
    for instance in progress.instances.iter().filter(|i| Some(i.release) == release && i.process != RELEASE) {
        let Some(zone) = zone_of.get(instance.node_id.as_str()) else { continue };
        let (ready, all) = zones.entry((*zone).to_owned()).or_default();
        *ready += u32::from(instance.observed.as_ref().is_some_and(|seen| seen.ready));
        *all += 1;
    }

    zones
}

/// Describes the deployment's stage; `None` during a plain rolling update.
fn stage_text(deployment: &Deployment) -> Option<String> {
    let release = deployment.release;
    let judged = deployment.judgement.as_ref().map(|judgement| judgement.reason.as_str());
    let judged = judged.filter(|reason| !reason.is_empty()).map(|reason| format!(" ({})", plain(reason)));
    match (Stage::try_from(deployment.stage), deployment.previous) {
        (Ok(Stage::Preparing), _) => deployment.command.map(|_| "running the release command".to_owned()),
        (Ok(Stage::Trial), Some(previous)) => Some(format!("evaluating v{release} alongside v{previous}")),
        (Ok(Stage::Trial), None) => Some(format!("evaluating v{release}")),
        // Only a canary has a verdict.
        (Ok(Stage::Rollout), _) => judged.map(|judged| format!("v{release} has passed{judged}")),
        (Err(_), _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_proto::v1::{Judgement, Node, Observed};

    fn progress(stage: Stage, instances: Vec<Instance>) -> DeploymentProgress {
        let node = |id: &str, zone: &str| Node {
            id: id.into(),
            name: format!("node-{id}"),
            zone: zone.into(),
            ..Node::default()
        };

        let deployment = Deployment {
            release: 3,
            previous: Some(2),
            stage: stage as i32,
            command: (stage == Stage::Preparing).then_some(1),
            ..Deployment::default()
        };
        DeploymentProgress {
            deployment: Some(deployment),
            instances,
            nodes: vec![node("1", "zone-a"), node("2", "zone-b")],
            ..Default::default()
        }
    }

    fn instance(id: u64, process: &str, phase: Phase, ready: bool, exit: Option<i32>) -> Instance {
        let last_exit =
            exit.map(|code| nodectl_proto::v1::Exit { exit: Some(Exit::Code(code)), stated_reasons: None });
        let seen = Observed { phase: phase as i32, ready, last_exit, attempt: 1, ..Observed::default() };
        let node_id = if id % 2 == 1 { "1" } else { "2" }.to_owned();
        Instance {
            id,
            process: process.into(),
            slot: 1,
            release: 3,
            node_id,
            observed: Some(seen),
            ..Default::default()
        }
    }

    #[test]
    fn change_of_routes_reports_no_instance_as_started() {
        let mut adopted = progress(Stage::Rollout, vec![instance(2, "web", Phase::Running, true, None)]);
        assert_eq!(PrintedProgress::default().new_lines(&adopted), ["  web.1 is ready on node-2 (zone-b)"]);

        adopted.deployment.as_mut().unwrap().message =
            "only the routes changed, so nothing was restarted".into();
        assert!(PrintedProgress::default().new_lines(&adopted).is_empty());
    }

    #[test]
    fn plain_progress_prints_each_transition_once() {
        let mut printed = PrintedProgress::default();
        let release = |phase, exit| vec![instance(1, "release", phase, false, exit)];
        let first = progress(Stage::Preparing, release(Phase::Running, None));
        assert_eq!(printed.new_lines(&first), ["running the release command"]);
        assert!(printed.new_lines(&first).is_empty());

        let done = progress(Stage::Preparing, release(Phase::Stopped, Some(0)));
        assert_eq!(printed.new_lines(&done), ["  the release command is done"]);
        let trial = |phase, ready, exit| progress(Stage::Trial, vec![instance(2, "web", phase, ready, exit)]);
        assert_eq!(printed.new_lines(&trial(Phase::Starting, false, None)), ["evaluating v3 alongside v2"]);

        let ended = "  web.1 on node-2 (zone-b) exited with status 7 (attempt 1)";
        assert_eq!(printed.new_lines(&trial(Phase::Backoff, false, Some(7))), [ended]);
        assert_eq!(
            printed.new_lines(&trial(Phase::Running, true, Some(7))),
            ["  web.1 is ready on node-2 (zone-b)"]
        );

        let mut awaiting_promotion = trial(Phase::Running, true, Some(7));
        awaiting_promotion.waiting_for =
            "v3 is ready: `nodectl rollout promote shop` gives it all requests".into();
        assert_eq!(
            printed.new_lines(&awaiting_promotion),
            ["  v3 is ready: `nodectl rollout promote shop` gives it all requests"]
        );
        assert!(printed.new_lines(&awaiting_promotion).is_empty());

        let mut last = progress(Stage::Rollout, vec![instance(2, "web", Phase::Running, true, None)]);
        last.deployment.as_mut().expect("there").judgement =
            Some(Judgement { passed: true, reason: "0 of 90 requests failed".into(), ..Default::default() });
        assert_eq!(printed.new_lines(&last), ["v3 has passed (0 of 90 requests failed)"]);
    }

    #[test]
    fn fix_for_a_wrong_port_is_printed_while_the_instance_starts() {
        let mut web = instance(1, "web", Phase::Starting, false, None);
        web.observed.as_mut().unwrap().message =
            "nothing listens on port 8080, but the app listens on port 3000".into();
        let starting = progress(Stage::Rollout, vec![web]);

        let mut printed = PrintedProgress::default();
        let text = printed.new_lines(&starting).join("\n");
        assert!(text.contains("unless it is still starting, set port = 3000 in [process.web]"), "{text}");
        assert!(printed.new_lines(&starting).is_empty());

        let mut replaced = starting.clone();
        replaced.instances[0].desired = Desired::Stop as i32;
        assert!(!PrintedProgress::default().new_lines(&replaced).join("\n").contains("set port"));

        let finding = DeploymentProgress { is_finding_port: true, ..starting };
        let text = PrintedProgress::default().new_lines(&finding).join("\n");
        assert!(text.ends_with("port 3000; unless it is still starting, it gets that port"), "{text}");
    }

    #[test]
    fn zones_are_counted_without_the_release_command() {
        let instances = vec![
            instance(1, "web", Phase::Running, true, None),
            instance(2, "web", Phase::Starting, false, None),
            instance(3, "web", Phase::Starting, false, None),
            instance(4, "release", Phase::Stopped, false, Some(0)),
        ];
        let zones = zones(&progress(Stage::Rollout, instances));
        assert_eq!(zones, [("zone-a".to_owned(), (1, 2)), ("zone-b".to_owned(), (0, 1))].into());
    }
}
