//! Runs the workload of short-lived nodes on full nodes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use smalti_base::id::Tag;
use smalti_core::discovery::Discovery;
use smalti_sim::faults::FaultPlan;
use smalti_sim::rng::Streams;
use smalti_sim::{Control, Simulation};

use super::{Findings, name, observe};
use crate::short_lived::{BURST_EXITED, JobNetwork, JobPlan, JobRun, PlannedNode, RUN_MAX, TICK};
use crate::{Options, Outcome};

/// The node that has last started on each host.
type DiscoveryHandles = Rc<RefCell<BTreeMap<u32, Discovery>>>;

/// Runs up to `hosts` servers and twice as many jobs at once, with the production settings.
pub(super) fn run(seed: u64, hosts: u32, options: &Options) -> Outcome {
    let plan = JobPlan::generate(&Streams::new(seed), hosts, 2 * hosts);
    let generated = plan.describe();
    let findings = Findings::default();
    if plan.has_bursts() {
        findings.reach(BURST_EXITED);
    }
    let handles = DiscoveryHandles::default();
    let mut simulation = Simulation::new(seed)
        .with_production_settings()
        .faults(FaultPlan::default().with_links(plan.links))
        .duration(RUN_MAX);
    for host in 0..plan.hosts {
        let handles = handles.clone();
        simulation = simulation.service(&name(host as usize), move |network| {
            let discovery = network.discovery().clone();
            handles.borrow_mut().insert(host, discovery);
            async move {
                let _network = network;
                std::future::pending().await
            }
        });
    }
    let script_findings = findings.clone();
    let simulation = simulation.script(move |control| {
        let plan = plan.clone();
        let findings = script_findings.clone();
        let handles = handles.clone();
        async move {
            let result = script(plan, JobHosts { control, handles }).await;
            findings.conclude(result.map(|summary| findings.measure(summary)));
        }
    });
    observe(simulation, generated, &findings, options)
}

async fn script(plan: JobPlan, mut hosts: JobHosts) -> Result<String, String> {
    for host in 0..plan.hosts {
        hosts.control.crash(name(host as usize));
    }
    let mut run = JobRun::new(plan);
    loop {
        hosts.control.sleep(TICK).await;
        if let Some(summary) = run.advance(hosts.control.elapsed(), &mut hosts)? {
            return Ok(summary);
        }
    }
}

struct JobHosts {
    control: Control,
    handles: DiscoveryHandles,
}

impl JobNetwork for JobHosts {
    fn start(&mut self, node: PlannedNode) {
        self.control.restart(name(node.host as usize));
    }

    fn exit(&mut self, node: PlannedNode) {
        self.control.crash(name(node.host as usize));
    }

    fn announce(&mut self, server: u32, tag: Tag) {
        let discovery = &self.handles.borrow()[&server];
        let previous: Vec<Tag> = discovery.me().tags().iter().copied().collect();
        discovery.remove_tags(previous);
        discovery
            .add_tags(tag)
            .expect("one tag is within the limit");
    }

    fn has_received(&self, receiver: u32, sender: u32, tag: &Tag) -> bool {
        let handles = self.handles.borrow();
        let catalog = handles[&receiver].catalog();
        let entry = catalog.get(handles[&sender].me().id());
        entry.is_some_and(|entry| entry.has_tag(tag))
    }
}
