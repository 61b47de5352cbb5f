//! `keylane release`.

use clap::Args;
use keylane_cli::Result;
use keylane_service::operator::Command;

use super::change::ChangeFlags;
use super::name::TenantFlags;

#[derive(Debug, Args)]
#[command(after_help = "Without a tenant it ends every hold.")]
pub(crate) struct Flags {
    #[command(flatten)]
    tenant: TenantFlags,
    #[command(flatten)]
    change: ChangeFlags,
}

pub(super) fn release(flags: &Flags, json: bool) -> Result {
    let group = flags.change.connect()?;
    let tenant =
        flags.tenant.hex().map(|hex| crate::value::hex(&hex).expect("it was checked").to_vec());
    let what = if tenant.is_some() { "release the tenant's hold" } else { "release all holds" };
    flags.change.send_to_all(&group, what, &Command::Release(tenant), json)
}
