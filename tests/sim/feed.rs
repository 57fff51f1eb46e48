//! Projections on their way: from a server to its own agent and proxy, and to the workers that
//! follow it, as versioned messages that may be lost, late, repeated and out of order.

use crate::world::{Event, Fact, MachineEvent, ProcessEvent, World};
use nodectl_model::command::Touched;
use nodectl_model::ids::ViewVersion;
use nodectl_model::project::{self, Assignments};
use nodectl_model::routes::{DeltaRefused, RoutingTable, TableDelta};
use nodectl_node::state::publish::{Tables, newer_assignments};
use std::rc::Rc;

/// Those who follow one server's view.
#[derive(Default)]
pub struct Feeds {
    list: Vec<Feed>,
}

struct Feed {
    id: u64,
    node: usize,
    life: u64,
    /// The last version that the agent had acted on when its process started.
    waits_for: ViewVersion,
    assigned: Assignments,
    tables: Tables,
    /// The last table sent to the proxy, which is the base of the next diff.
    sent: Option<Rc<RoutingTable>>,
    sends_tables: bool,
    is_new: bool,
}

#[derive(Clone, Debug)]
pub struct Message {
    pub assigned: Rc<Assignments>,
}

#[derive(Clone, Debug)]
pub enum TableMessage {
    Whole(Rc<RoutingTable>),
    Delta(Rc<TableDelta>),
}

impl World {
    fn feeds(&mut self, server: usize) -> &mut Vec<Feed> {
        &mut self.nodes[server].server.as_mut().expect("only servers have feeds").memory.feeds.list
    }

    /// A node begins to follow this server (itself, if it is one).
    pub fn subscribe(&mut self, server: usize, node: usize, life: u64) {
        if self.nodes[node].life != life {
            return;
        }

        let id = self.token();
        let own = server == node;
        let proxy = self.nodes[node].proxy.as_ref();
        let held = proxy.filter(|proxy| proxy.has_table).map(|proxy| proxy.table.version).unwrap_or_default();
        let feed = Feed {
            id,
            node,
            life,
            waits_for: self.nodes[node].memory.acted,
            assigned: Assignments::default(),
            tables: Tables::after(held),
            sent: None,
            // A worker that has followed another server before has settled long ago.
            sends_tables: self.nodes[node].agent.as_ref().is_some_and(|a| a.is_settled),
            is_new: true,
        };

        let feeds = self.feeds(server);
        feeds.retain(|feed| feed.node != node);
        feeds.push(feed);
        if !own {
            self.nodes[node].follows = Some((server, self.nodes[server].life));
        }
        self.feed(server, &Touched::default());
    }

    pub fn close_feeds_of(&mut self, node: usize) {
        for server in self.servers().collect::<Vec<_>>() {
            self.feeds(server).retain(|feed| feed.node != node);
        }
    }

    /// The process on `node` has settled: from now on its proxy gets tables.
    pub fn begin_tables(&mut self, server: usize) {
        let lives: Vec<_> =
            self.nodes.iter().map(|n| (n.life, n.agent.as_ref().is_some_and(|a| a.is_settled))).collect();
        for feed in self.feeds(server) {
            feed.sends_tables |= lives[feed.node] == (feed.life, true);
        }
        self.feed(server, &Touched::default());
    }

    /// Sends what is news to each follower.
    pub fn feed(&mut self, server: usize, touched: &Touched) {
        let mut list = std::mem::take(self.feeds(server));
        list.retain(|feed| self.nodes[feed.node].life == feed.life);

        let state = self.nodes[server].server.as_ref().expect("a server").state.clone();
        for feed in &mut list {
            let id = self.nodes[feed.node].id;
            let news = match std::mem::replace(&mut feed.is_new, false) {
                true => Some(project::assignments(&state, id)),
                false => newer_assignments(&feed.assigned, &state, touched, id, feed.waits_for),
            };
            if let Some(new) = news {
                feed.assigned = new;
                self.send_assignments(server, feed);
            }

            let has_proxy = self.nodes[feed.node].proxy.is_some();
            if feed.sends_tables
                && has_proxy
                && let Some(table) = feed.tables.next(&state, touched, id)
            {
                self.send_table(server, feed, Rc::new(table));
            }
        }
        *self.feeds(server) = list;
    }

    fn send_assignments(&mut self, server: usize, feed: &Feed) {
        let assigned = Rc::new(feed.assigned.clone());
        let (node, life) = (feed.node, feed.life);
        if server == node {
            // A watch: the newest value, and a nudge.
            self.nodes[node].watch = assigned;
            return self.at(0, Event::Process { node, life, what: ProcessEvent::AgentNews });
        }

        let event = ProcessEvent::Arrived(Message { assigned });
        for delay in self.ways(server, node) {
            self.at(delay, Event::Process { node, life, what: event.clone() });
        }
    }

    fn send_table(&mut self, server: usize, feed: &mut Feed, table: Rc<RoutingTable>) {
        let message = match &feed.sent {
            Some(sent) => TableMessage::Delta(Rc::new(sent.difference(&table))),
            None => TableMessage::Whole(table.clone()),
        };
        feed.sent = Some(table);

        let (node, id) = (feed.node, feed.id);
        let delays = if server == node { vec![1] } else { self.ways(server, node) };
        for delay in delays {
            let event = MachineEvent::Table { feed: id, from: server, message: message.clone() };
            self.machine(node, delay, event);
        }
    }

    /// The delays of one message to a worker: none if it is lost, two if it is repeated.
    fn ways(&mut self, from: usize, to: usize) -> Vec<u64> {
        if !self.reaches(from, to) {
            // As below: what is lost breaks the stream.
            self.nodes[to].follows = None;
            return Vec::new();
        }

        let first = self.latency();
        if !self.faults.is_harsh() {
            return vec![first];
        }

        match self.rng.below(1000) {
            0..20 => {
                self.cover("a projection was lost");
                // Its stream breaks with it, and is made anew.
                self.nodes[to].follows = None;
                Vec::new()
            }
            20..60 => {
                self.cover("a projection was late");
                vec![self.rng.range(20, 2500)]
            }
            60..90 => {
                self.cover("a projection was repeated");
                vec![first, self.rng.range(20, 2500)]
            }
            _ => vec![first],
        }
    }

    // ---- A worker's side ----

    /// Each second: whether the server that is followed is still there; another if not.
    pub fn follow_server(&mut self, node: usize) {
        self.process(node, 1000, ProcessEvent::FollowServer);
        let follows = self.nodes[node].follows;
        let holds = follows.is_some_and(|(server, life)| {
            self.talks(server, node) && self.nodes[server].life == life && self.nodes[server].is_up()
        });
        if self.nodes[node].chooser.is_some() {
            return self.follow_chosen_server(node, holds);
        }

        let wanders = self.faults.is_harsh() && self.rng.chance(30);
        if holds && !wanders {
            return;
        }

        let servers: Vec<usize> = self.servers().filter(|server| self.talks(*server, node)).collect();
        let Some(server) = self.rng.pick(&servers).copied() else { return };
        let life = self.nodes[node].life;
        let delay = self.latency();
        self.process(server, delay, ProcessEvent::SubscribeFrom { node, life });
    }

    pub fn message_arrives(&mut self, node: usize, message: Message) {
        let Some(agent) = &mut self.nodes[node].agent else { return };
        if message.assigned.version < agent.engine.view() {
            self.coverage.count("an older projection arrived after a newer");
        }
        self.agent_assigned(node, &message.assigned);

        // A worker saves its projection for the next start only occasionally.
        if self.rng.chance(300) {
            let taken =
                self.nodes[node].agent.as_ref().is_some_and(|a| a.engine.view() == message.assigned.version);
            if taken {
                self.nodes[node].saved = message.assigned;
            }
        }
    }

    pub fn table_arrives(&mut self, node: usize, feed: u64, from: usize, message: TableMessage) {
        let boot = self.nodes[node].boot;
        let Some(proxy) = &mut self.nodes[node].proxy else { return };

        // As `proxy::control` takes them.
        let held = proxy.table.version;
        let taken = match message {
            TableMessage::Whole(table) if proxy.has_table && held >= table.version => {
                self.coverage.count("a proxy was offered an older table");
                false
            }
            TableMessage::Whole(table) => {
                proxy.table = RoutingTable::clone(&table);
                true
            }
            TableMessage::Delta(delta) => match proxy.table.apply(TableDelta::clone(&delta)) {
                Ok(()) => true,
                Err(DeltaRefused::Stale { .. }) => {
                    self.coverage.count("a proxy was offered an older table");
                    false
                }
                Err(DeltaRefused::OtherBase { .. }) => {
                    self.coverage.count("a proxy asked for the whole table");
                    let delay = self.latency();
                    self.process(from, delay, ProcessEvent::NeedTable { feed });
                    return;
                }
            },
        };

        if taken {
            let proxy = self.nodes[node].proxy.as_mut().expect("it was just there");
            proxy.has_table = true;
            let version = proxy.table.version;
            self.facts.push(Fact::Tabled { node, boot, version });
        }
    }

    pub fn need_table(&mut self, server: usize, id: u64) {
        let Some(feed) = self.feeds(server).iter().find(|feed| feed.id == id) else { return };
        let (node, Some(table)) = (feed.node, feed.sent.clone()) else { return };
        let delays = if server == node { vec![1] } else { self.ways(server, node) };
        for delay in delays {
            let message = TableMessage::Whole(table.clone());
            self.machine(node, delay, MachineEvent::Table { feed: id, from: server, message });
        }
    }

    /// The first assignments of a server's or a worker's agent.
    pub fn first_view(&mut self, node: usize) -> Rc<Assignments> {
        let id = self.nodes[node].id;
        match &self.nodes[node].server {
            Some(server) => Rc::new(project::assignments(&server.state, id)),
            None => self.nodes[node].saved.clone(),
        }
    }
}
