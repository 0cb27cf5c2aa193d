//! Generates the worlds in which a voter leaves a map that has outgrown its disk.

use super::actions::{GroupCall, MapCall, NodeAction, StepAction};
use super::generator::Dice;
use super::world::{NodeSettings, World, WorldSetup, WorldStep};

/// The argument with which `InsertLarge` writes each large key at least twice.
const MANY_VALUES: u8 = 5;

pub(super) fn generate(seed: u64, nodes: Option<usize>, dice: &mut Dice) -> World {
    let count = nodes.unwrap_or_else(|| dice.pick(&[3, 3, 4]));
    let leaver = dice.below(count);
    let setup = WorldSetup {
        nodes: vec![NodeSettings::Defaults; count],
        is_durable: true,
        tiny_disk: Some(leaver),
        latency_ms: dice.pick(&[None, Some(10), Some(30)]),
        ..WorldSetup::default()
    };
    let open = |node| WorldStep::new(node, StepAction::Group(GroupCall::OnlineWriter));
    let mut steps = Vec::from_iter((0..count).map(open));
    let fill = WorldStep {
        argument: MANY_VALUES,
        ..WorldStep::new((leaver + 1) % count, StepAction::Map(MapCall::InsertLarge))
    };
    let pause = WorldStep {
        next_after_ms: Some(dice.pick(&[0, 2_000, 8_000])),
        ..WorldStep::new(0, StepAction::Node(NodeAction::Pause))
    };
    // The disk is enlarged after the last step, which must not help the call.
    let leave = WorldStep {
        next_after_ms: Some(16_000),
        ..WorldStep::new(leaver, StepAction::Group(GroupCall::Leave))
    };
    steps.extend([fill, pause, leave]);
    World { seed, setup, steps }
}
