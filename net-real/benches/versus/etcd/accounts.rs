//! The messages of a transfer, which reads two accounts and writes them if neither has changed.

use super::protobuf::{field, get, integer, next};
use crate::Result;
use crate::accounts::{self, Transfer};

/// The value of `Compare.target` that selects the revision of the last modification.
const MOD: u64 = 2;

/// Returns a `PutRequest`.
pub(super) fn put(account: u64, balance: i64) -> Vec<u8> {
    [
        field(1, &account.to_be_bytes()),
        field(2, &balance.to_be_bytes()),
    ]
    .concat()
}

/// Returns a `TxnRequest` that reads both accounts in one round trip.
pub(super) fn read(transfer: Transfer) -> Vec<u8> {
    // `success.request_range.key`
    let range = |account: u64| field(2, &field(1, &field(1, &account.to_be_bytes())));
    [range(transfer.payer), range(transfer.payee)].concat()
}

/// Returns the `TxnRequest` that commits a transfer, given the response to [`read`].
pub(super) fn commit(transfer: Transfer, mut response: &[u8]) -> Result<Vec<u8>> {
    let mut request = Vec::new();
    for (account, amount) in [
        (transfer.payer, -transfer.amount),
        (transfer.payee, transfer.amount),
    ] {
        // `responses.response_range.kvs`
        let range = next(&mut response, 3)?.ok_or("the response lacks a range")?;
        let row = get(get(range.bytes, 1)?.bytes, 2)?.bytes;
        // `target`, `key` and `mod_revision`
        let unchanged = [
            integer(2, MOD),
            field(3, &account.to_be_bytes()),
            integer(6, get(row, 3)?.integer),
        ];
        // `compare` and `success.request_put`
        request.extend(field(1, &unchanged.concat()));
        request.extend(field(
            2,
            &field(2, &put(account, balance_of(row)? + amount)),
        ));
    }
    Ok(request)
}

/// Returns `succeeded` of a `TxnResponse`, which is omitted if it is false.
pub(super) fn has_committed(mut response: &[u8]) -> Result<bool> {
    Ok(next(&mut response, 2)?.is_some())
}

/// Audits the accounts in a `RangeResponse`.
pub(super) fn audit(mut response: &[u8]) -> Result<()> {
    let mut balances = Vec::new();
    // `kvs`
    while let Some(row) = next(&mut response, 2)? {
        balances.push(balance_of(row.bytes)?);
    }
    accounts::audit(&balances)
}

/// Decodes the `value` of a `KeyValue`.
fn balance_of(row: &[u8]) -> Result<i64> {
    Ok(i64::from_be_bytes(get(row, 5)?.bytes.try_into()?))
}
