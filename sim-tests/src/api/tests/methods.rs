//! The world or the test that covers each async method of the API.

/// The calls of some methods of one type.
pub(super) struct MethodCalls {
    /// The type or trait, without its generic parameters, such as `Writer<Map, Gateway>`.
    pub(super) owner: &'static str,
    /// The code before the method's name. It distinguishes the calls from those of other types.
    pub(super) receiver: &'static str,
    /// The names, separated by spaces.
    pub(super) methods: &'static str,
}

const fn calls(owner: &'static str, receiver: &'static str, methods: &'static str) -> MethodCalls {
    MethodCalls {
        owner,
        receiver,
        methods,
    }
}

/// A file of the worlds, relative to `sim-tests/src/api`.
pub(super) struct WorldFile {
    pub(super) file: &'static str,
    pub(super) calls: &'static [MethodCalls],
}

/// A test that checks the results of methods that no world calls.
pub(super) struct Exemption {
    pub(super) file: &'static str,
    pub(super) test: &'static str,
    pub(super) calls: &'static [MethodCalls],
}

#[rustfmt::skip]
pub(super) const IN_WORLDS: &[WorldFile] = &[
    WorldFile { file: "audit.rs", calls: &[
        calls("Reader", "map.", "online"),
    ] },
    WorldFile { file: "handles.rs", calls: &[
        calls("CollectionBuilder", "builder.", "writer online_writer reader online_reader client"),
        calls("GroupConditions", "member.when().", "online"),
    ] },
    WorldFile { file: "groups.rs", calls: &[
        calls("GroupAdmin", "member.", "transfer_leadership leave delete"),
        calls("Groups", "groups().", "leave"),
        calls("Leases", "leases.", "leave"),
        calls("Network", "network.", "list_groups"),
        calls("Admin", "admin().", "inspect"),
    ] },
    WorldFile { file: "operator.rs", calls: &[
        calls("Groups", "groups().", "forget"),
        calls("Admin", "admin().", "operate"),
    ] },
    WorldFile { file: "guest.rs", calls: &[
        calls("Admin", "admin.", "verify_member backup_from"),
    ] },
    WorldFile { file: "faults.rs", calls: &[
        calls("Network", "network.", "shutdown"),
    ] },
    WorldFile { file: "map/calls.rs", calls: &[
        calls("Reader", "map.", "strong"),
        calls("Watch", "watch.", "next next_until"),
        calls("Writer", "map.", "commit"),
        calls("Writer<Gateway>", "map.", "len is_empty contents"),
        calls("Writer<Map>", "map.", "insert extend remove remove_many remove_range clear"),
        calls("Writer<Map>", "map.", "compare_exchange update update_with_ttl"),
        calls("Writer<Map>", "map.", "insert_with_ttl insert_if_absent_with_ttl set_ttl"),
        calls("Writer<Map, Gateway>", "map.", "get range range_keys count"),
    ] },
    WorldFile { file: "map/selections.rs", calls: &[
        calls("Writer<Map, Gateway>", "map.", "get_many range_rev"),
    ] },
    WorldFile { file: "map/transactions.rs", calls: &[
        calls("Writer<Map>", "map.", "transact"),
        calls("Transaction", "transaction.", "get get_many range range_rev"),
    ] },
    WorldFile { file: "leases/calls.rs", calls: &[
        calls("Lease", "lease.", "set_value lost release"),
        calls("Leases", "leases.", "acquire try_acquire revoke"),
        calls("Leases", "locks.", "lock try_lock"),
        calls("Leases<Gateway>", "leases.", "get range"),
    ] },
    WorldFile { file: "streams/calls.rs", calls: &[
        calls("Producer", "handle.", "send send_many"),
        calls("Consumer", "consumer.", "recv recv_with_meta recv_many"),
        calls("Events", "events.", "recv"),
        calls("StreamView", "view.", "changed"),
    ] },
    WorldFile { file: "functions/calls.rs", calls: &[
        calls("Caller", "caller.", "call stream"),
        calls("Caller", "caller(CallerKind::Plain).", "available"),
        calls("Replies", "stream.", "recv"),
    ] },
    WorldFile { file: "logs/calls.rs", calls: &[
        calls("Log", "log.", "append_many offsets consumer_group_status move_consumer_group"),
        calls("Log", "log.", "reject_pending list_dead_letters requeue_dead_letters"),
        calls("GroupAdmin", "log.", "set_retention"),
        calls("ConsumerGroupBuilder", "builder.", "join"),
        calls("GroupConsumer", "worker.", "recv recv_many ack_all"),
        calls("LogDelivery", "delivery.", "ack retry retry_after reject extend"),
    ] },
    WorldFile { file: "logs/consumer.rs", calls: &[
        calls("Log", "log.", "append"),
        calls("StreamConditions", "consumer.when().", "subscribed"),
    ] },
    WorldFile { file: "logs/retries.rs", calls: &[
        calls("Log", "log.", "append_with_id append_once next_sequence producers forget_producer"),
        calls("Log", "log.", "read"),
        calls("Log<Gateway>", "client.", "stats"),
    ] },
    WorldFile { file: "machines/calls.rs", calls: &[
        calls("GroupBuilder", "builder.", "join client"),
        calls("Group", "counter.", "query"),
    ] },
    WorldFile { file: "machines/orders.rs", calls: &[
        calls("Group", "counter.", "execute"),
        calls("GroupClient", "counter.", "execute"),
    ] },
    WorldFile { file: "machines/waits.rs", calls: &[
        calls("Group", "counter.", "wait_for"),
        calls("GroupClient", "client.", "wait_for query"),
    ] },
    WorldFile { file: "machines/leading.rs", calls: &[
        calls("GroupAdmin", "member.", "while_leader"),
        calls("Group", "group.", "execute_in_term"),
    ] },
    WorldFile { file: "machines/events.rs", calls: &[
        calls("Admin", "admin().", "backup"),
        calls("Admin", "admin.", "restore"),
        calls("Backup", "Backup::", "open"),
    ] },
];

const KINDS: &str = "net-sim/integration/tests/collections/kinds.rs";
const CONSUMER_GROUPS: &str = "net-sim/integration/tests/groups/logs/consumer_groups.rs";
const WAITS: &str = "net-sim/integration/tests/nodes/waits.rs";

#[rustfmt::skip]
pub(super) const EXEMPT: &[Exemption] = &[
    // The other collections submit their writes as a map does, and have property tests.
    Exemption {
        file: KINDS,
        test: "a_reader_has_the_writes_of_the_writer_with_the_same_name",
        calls: &[
            calls("Cell", "Cell::<u8>::", "writer reader"),
            calls("Once", "Once::<u8>::", "writer reader"),
            calls("Map", "Map::<u8, u8>::", "writer reader"),
            calls("Set", "Set::<u8>::", "writer reader"),
            calls("Vec", "Items::", "writer reader"),
            calls("PriorityQueue", "Queue::", "writer reader"),
            calls("CollectionReader", "Visited::", "reader"),
        ],
    },
    Exemption {
        file: KINDS,
        test: "a_cell_holds_one_value_or_none",
        calls: &[calls("Writer<Cell>", "cell.", "write set clear")],
    },
    Exemption {
        file: KINDS,
        test: "concurrent_compare_exchange_loses_no_update",
        calls: &[calls("Writer<Cell>", "cell.", "compare_exchange")],
    },
    Exemption {
        file: KINDS,
        test: "racing_once_writers_agree_on_one_winner",
        calls: &[
            calls("Writer<Once>", "once.", "write set"),
            calls("Reader<Once>", "once.", "await_value"),
        ],
    },
    Exemption {
        file: KINDS,
        test: "set_operations_report_new_elements",
        calls: &[calls("Writer<Set>", "set.", "insert extend remove remove_many clear")],
    },
    Exemption {
        file: KINDS,
        test: "vec_operations_return_their_results",
        calls: &[
            calls("Writer<Vec>", "items.", "push_back push_front pop_back pop_front"),
            calls("Writer<Vec>", "items.", "insert remove swap extend truncate clear"),
        ],
    },
    Exemption {
        file: KINDS,
        test: "a_queue_is_ordered_by_priority_from_both_ends",
        calls: &[
            calls("Writer<PriorityQueue>", "queue.", "insert insert_if_absent extend set_capacity"),
            calls("Writer<PriorityQueue>", "queue.", "update_priority update_value"),
            calls("Writer<PriorityQueue>", "queue.", "compare_exchange_value"),
            calls("Writer<PriorityQueue>", "queue.", "remove remove_keys remove_range clear"),
        ],
    },
    Exemption {
        file: KINDS,
        test: "each_queue_entry_is_popped_by_exactly_one_host",
        calls: &[calls("Writer<PriorityQueue>", "queue.", "pop_min pop_max")],
    },
    Exemption {
        file: "net-sim/integration/tests/groups/logs/clients/collections.rs",
        test: "a_client_uses_each_kind_of_collection",
        calls: &[
            calls("Writer<Cell, Gateway>", "cell.", "get"),
            calls("Writer<Once, Gateway>", "once.", "get"),
            calls("Writer<Set, Gateway>", "set.", "contains range"),
            calls("Writer<Vec, Gateway>", "list.", "get range"),
            calls("Writer<PriorityQueue, Gateway>", "queue.", "get"),
        ],
    },
    // Declared collections call the builder, which the worlds use directly.
    Exemption {
        file: "net-sim/integration/tests/collections/opening.rs",
        test: "declared_logs_and_leases_have_their_options_and_open_twice",
        calls: &[
            calls("CollectionWriter", "Audit::", "writer online_writer"),
            calls("CollectionDef", "Audit::", "client"),
        ],
    },
    Exemption {
        file: "net-real/tests/basic/collections.rs",
        test: "reader_sees_the_writes_of_three_writers",
        calls: &[calls("CollectionReader", "Prices::", "online_reader")],
    },
    // The world of logs never awaits an expiry, discards a message or deletes its consumer group.
    Exemption {
        file: CONSUMER_GROUPS,
        test: "a_partitioned_worker_learns_of_the_expiry_before_another_one_receives_its_message",
        calls: &[calls("LogDelivery", "delivery.", "expired")],
    },
    Exemption {
        file: CONSUMER_GROUPS,
        test: "a_message_becomes_a_dead_letter_after_its_last_delivery",
        calls: &[calls("ConsumerGroupBuilder", "builder.", "dead_letters")],
    },
    Exemption {
        file: CONSUMER_GROUPS,
        test: "a_rejected_message_is_listed_and_the_messages_of_a_key_are_discarded",
        calls: &[calls("Log", "log.", "blocking_key discard_waiting drop_dead_letters")],
    },
    Exemption {
        file: CONSUMER_GROUPS,
        test: "a_worker_is_a_stream_that_ends_when_its_consumer_group_is_deleted",
        calls: &[calls("Log", "log.", "delete_consumer_group")],
    },
    Exemption {
        file: CONSUMER_GROUPS,
        test: "a_limit_on_deliveries_remains_until_it_is_unset",
        calls: &[calls("Log", "log.", "unset_max_deliveries")],
    },
    // No world pipelines commands, sends a backup to a peer, or edits the catalog.
    Exemption {
        file: "net-sim/integration/tests/groups/forming.rs",
        test: "many_commands_are_executed_in_their_order",
        calls: &[calls("Group", "group.", "execute_many feed feed_many")],
    },
    Exemption {
        file: "net-sim/integration/tests/groups/membership/tickets.rs",
        test: "a_backup_moves_the_data_to_a_group_that_requires_tickets",
        calls: &[calls("Admin", "admin.", "restore_to")],
    },
    Exemption {
        file: "net-sim/integration/tests/groups/logs/backups.rs",
        test: "retention_waits_for_a_slow_backup",
        calls: &[calls("Backup", "truncated.", "verify")],
    },
    Exemption {
        file: "net-sim/integration/tests/nodes/catalog_edits.rs",
        test: "entries_are_added_and_removed_before_the_calls_return",
        calls: &[
            calls("Discovery", "discovery.", "insert feed remove clear_unsigned"),
            calls("CatalogWatch", "watch.", "changed"),
        ],
    },
    Exemption {
        file: "net-sim/integration/tests/nodes/own_entry.rs",
        test: "a_change_on_an_idle_node_is_gossiped_promptly",
        calls: &[calls("CatalogWatch", "catalog.", "wait_for")],
    },
    Exemption {
        file: "net-sim/integration/tests/nodes/peer_selection.rs",
        test: "peer_id_alone_is_dialled_only_if_its_address_is_known",
        calls: &[calls("Discovery", "discovery.", "dial sync_with")],
    },
    Exemption {
        file: "net-sim/integration/tests/nodes/ticket_renewal.rs",
        test: "renewal_discards_expired_tickets_and_removal_includes_predecessors",
        calls: &[calls("Discovery", "discovery().", "renew_ticket tickets_of")],
    },
    // The worlds await only the conditions after which a guarantee applies.
    Exemption {
        file: WAITS,
        test: "every_wait_fails_and_every_stream_ends_when_the_node_shuts_down",
        calls: &[
            calls("GroupConditions", "group.when().", "is_online offline is_leader is_follower"),
            calls("GroupConditions", "group.when().", "leader_elected committed"),
            calls("Committed", "committed().", "reaches"),
            calls("Local", "local().", "online"),
        ],
    },
    Exemption {
        file: WAITS,
        test: "a_caller_is_online_while_enough_handlers_are_available",
        calls: &[
            calls("CallerConditions", "caller.when().", "online offline available unavailable"),
            calls("MatchingPeers", "available().", "with_tags"),
        ],
    },
    Exemption {
        file: WAITS,
        test: "a_negated_condition_is_met_only_while_the_original_is_not",
        calls: &[
            calls("GroupConditions", "group.when().", "leader_is"),
            calls("Condition", "leads.", "unmet"),
            calls("MatchingPeers", "subscribed.", "unmet"),
        ],
    },
    Exemption {
        file: "net-sim/integration/tests/groups/administration.rs",
        test: "log_transfers_its_leadership",
        calls: &[calls("GroupConditions", "log.when().", "leader_changed")],
    },
    Exemption {
        file: "net-sim/integration/tests/groups/administration.rs",
        test: "leases_are_recovered_after_losing_their_quorum",
        calls: &[calls("GroupConditions", "locks.when().", "quorum_lost")],
    },
    Exemption {
        file: "net-sim/integration/tests/groups/logs/reused_offsets.rs",
        test: "members_of_a_discarded_generation_copy_the_messages_of_the_kept_one",
        calls: &[calls("GroupConditions", "c.when().", "generation_changed")],
    },
    Exemption {
        file: "net-sim/integration/tests/collections/changes.rs",
        test: "reader_can_await_version_written_on_another_host",
        calls: &[
            calls("GroupConditions", "map.when().", "reaches"),
            calls("CollectionConditions", "versions.when().", "updated"),
        ],
    },
    Exemption {
        file: "net-sim/integration/tests/nodes/stream_start.rs",
        test: "a_settled_consumer_is_subscribed_to_all_producers",
        calls: &[calls("StreamConditions", "consumer.when().", "settled")],
    },
    Exemption {
        file: "net-sim/integration/tests/nodes/stream_topics.rs",
        test: "each_of_300_rooms_receives_its_message",
        calls: &[calls("MatchingPeers", "subscribed().", "minimum_of")],
    },
    Exemption {
        file: "net-sim/integration/tests/nodes/stream_close.rs",
        test: "a_waiting_consumer_that_replaces_another_receives_the_last_message",
        calls: &[calls("MatchingPeers", "subscribed.", "with_predicate")],
    },
    Exemption {
        file: "net-real/tests/basic/streams/options.rs",
        test: "online_conditions_apply_on_both_sides",
        calls: &[calls("StreamConditions", "producer.when().", "online offline")],
    },
    Exemption {
        file: "net-real/tests/basic/streams/mod.rs",
        test: "predicates_apply_on_both_sides_and_follow_entry_changes",
        calls: &[calls("StreamConditions", "producer.when().", "unsubscribed")],
    },
    // These methods start a node on real sockets.
    Exemption {
        file: "net-real/tests/basic/discovery.rs",
        test: "a_node_needs_neither_peers_nor_configuration",
        calls: &[calls("NetworkBuilder", "no_auto_bootstrap().", "build")],
    },
    Exemption {
        file: "net-real/tests/basic/for_test.rs",
        test: "a_test_node_shuts_down_on_request",
        calls: &[calls("Network", "Network::", "for_test")],
    },
    // These methods involve no other node.
    Exemption {
        file: "net-sim/integration/tests/nodes/local_discovery.rs",
        test: "bootstrap_peer_is_found_by_id_alone",
        calls: &[calls("NetworkBuilder", "builder.", "build_on")],
    },
    Exemption {
        file: "net-sim/integration/tests/nodes/clock.rs",
        test: "sleeps_and_timeouts_end_at_their_deadlines",
        calls: &[calls("Clock", "clock.", "sleep sleep_until timeout")],
    },
    Exemption {
        file: "examples/tests/dependencies.rs",
        test: "interval_skips_missed_ticks_without_drifting",
        calls: &[calls("Interval", "interval.", "tick")],
    },
    Exemption {
        file: "net-real/tests/basic/tdx.rs",
        test: "a_node_announces_the_ticket_that_it_has_installed",
        calls: &[calls("TdxHandle", "tdx.", "install_own_ticket")],
    },
    // Local files involve no other node.
    Exemption {
        file: "net-sim/integration/tests/nodes/files.rs",
        test: "files_work_on_the_simulated_disk",
        calls: &[
            calls("Files", "files.", "open open_or_create create create_new"),
            calls("Files", "files.", "read write rename remove list"),
            calls("File", "file.", "read_at write_at append set_len sync"),
            calls("File", "await?.", "len"),
        ],
    },
];
