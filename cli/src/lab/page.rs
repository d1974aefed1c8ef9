//! Self-contained HTML reports for `--html`.
//!
//! `frame.html` has the styles, and `draw.js` the scales, plots and tables. Each command adds its data and a layout script.

use serde_json::Value;

/// Builds an HTML page in which `script` renders `report`.
pub(crate) fn page(script: &str, report: &Value) -> String {
    let script = [include_str!("page/draw.js"), script].join("\n");
    // A name with </script> in it would end the element that holds the report.
    let report = report.to_string().replace('<', "\\u003c");
    include_str!("page/frame.html").replacen("SCRIPT", &script, 1).replacen("REPORT", &report, 1)
}
