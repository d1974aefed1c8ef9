//! `kv cluster cancel`: returns to the current layout while data is still being copied for the next one.

use kvorum_protocol::message::{ChangePhase, ChangeStep};
use serde_json::json;

use super::Operator;
use crate::state::survey::members;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

pub(super) async fn run(operator: &Operator) -> Outcome<ExitCode> {
    let cluster = members(&operator.client).await?;
    let (from, to) = cluster.course();
    let (from, to) = (from.name(), to.name());
    let mut document = json!({ "layout": cluster.layout.name().to_string(), "cancelled": null, "committed": false });
    match cluster.phase {
        ChangePhase::Copying => {}
        ChangePhase::HandingOver if to.version < from.version => {
            operator.say(["nothing to change: the change is already cancelled".to_owned()])?;
            return operator.end(document, false).await;
        }
        ChangePhase::Resting => {
            return Err(Failure::new(
                ExitCode::Refused,
                "no change is under way: nothing to cancel",
            ));
        }
        _ => {
            let message = format!(
                "it is too late to cancel: all data is copied, and layout {} is in effect",
                to.version
            );
            let advice = "Wait with kv cluster status --wait, then undo the change with a new one.";
            return Err(Failure::new(ExitCode::Refused, message).advise(advice));
        }
    }
    document["cancelled"] = to.to_string().into();
    operator.say([format!(
        "cancelling abandons layout {} -> {}: nodes hand back the data that they have copied",
        from.version, to.version
    )])?;
    operator.confirm("Cancel the change?", &document)?;
    operator.take("cancel the change", ChangeStep::Cancel).await?;
    operator.say_begun("cancelled")?;
    operator.end(document, true).await
}
