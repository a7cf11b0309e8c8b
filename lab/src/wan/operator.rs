//! Measures whether the output of an operator's commands is true. Deterministic, no I/O.

use std::fmt;

use serde_json::Value;

use super::{
    operation::{Operation, OperationOutput, Tool},
    recording::Recording,
    topology::Region,
};

/// The causes that the tools can name.
const CAUSES: [&str; 9] = [
    "no-endpoints",
    "unreachable",
    "errors",
    "hanging",
    "slow",
    "overloaded",
    "denied",
    "rate-limited",
    "evacuated",
];

/// A number that says how true an operator's output was. It is NaN if the output is missing.
#[derive(Clone, Copy, Debug)]
pub enum OutputMetric {
    /// The seconds until a tool names the service, this region and one of these causes.
    SecondsToName(Tool, Region, &'static [&'static str]),
    /// How many of a tool's outputs name any problem of the service, or report a failure.
    Findings(Tool),
    /// How many of a tool's outputs name a problem of the service other than that this region is unreachable.
    OtherFindings(Tool, Region),
    /// The exit code of the command.
    ExitCode,
    /// The distance in percent between a drill report's request count and the clients' own.
    ReportError,
    /// The seconds until a drill has ended because of a guard.
    SecondsToAbort,
    /// The largest distance in points between a region's predicted share and its real one.
    PredictionError,
    /// How many problems with this cause were predicted; with an empty cause, how many that block a drill.
    Predicted(&'static str),
}

impl OutputMetric {
    /// `from` is the second from which times and shares are measured.
    pub(super) fn measure(self, recording: &Recording, from: f64) -> f64 {
        let outputs = |tool| {
            let all = recording.outputs.iter();
            all.filter(move |output| output.operation == Operation::Ask(tool))
        };
        let mut commands = recording.outputs.iter();
        let command = commands.find(|output| matches!(output.operation, Operation::Run(_)));
        let json = command.and_then(|output| serde_json::from_str::<Value>(&output.text).ok());
        let value = match self {
            Self::SecondsToName(tool, region, causes) => {
                let is_right = |text: &str| causes.iter().any(|cause| tool.names(text, cause, region));
                let right = outputs(tool).filter(|output| is_right(&output.text));
                Some(right.map(|output| output.ended - from).fold(f64::INFINITY, f64::min))
            }
            Self::Findings(tool) => {
                let names = |text: &str, cause| Region::ALL.iter().any(|region| tool.names(text, cause, *region));
                let is_finding = |output: &&OperationOutput| {
                    output.exit_code != Some(0) || CAUSES.iter().any(|cause| names(&output.text, cause))
                };
                outputs(tool)
                    .next()
                    .map(|_| outputs(tool).filter(is_finding).count() as f64)
            }
            Self::OtherFindings(tool, cut_off) => {
                let problems = CAUSES
                    .iter()
                    .flat_map(|cause| Region::ALL.map(|region| (*cause, region)));
                let others: Vec<_> = problems.filter(|it| *it != ("unreachable", cut_off)).collect();
                let is_wrong = |text: &str| others.iter().any(|(cause, region)| tool.names(text, cause, *region));
                let wrong = outputs(tool).filter(|output| is_wrong(&output.text));
                outputs(tool).next().map(|_| wrong.count() as f64)
            }
            Self::ExitCode => command.and_then(|output| output.exit_code).map(f64::from),
            Self::ReportError => json.and_then(|json| measure_report_error(recording, &json["run"])),
            Self::SecondsToAbort => json.and_then(|json| match json["run"]["verdict"]["cause"].as_str()? {
                // A drill that ended before the fault shows nothing.
                "breach" => {
                    Some(recording.seconds_at(json["run"]["ended_at_ms"].as_i64()?) - from).filter(|it| *it >= 0.0)
                }
                _ => Some(f64::INFINITY),
            }),
            Self::PredictionError => json.and_then(|json| measure_prediction_error(recording, &json, from)),
            Self::Predicted(cause) => json.and_then(|json| {
                let problems = json["services"][0]["problems"].as_array()?.iter();
                let matches =
                    |problem: &&Value| problem["cause"] == cause || cause.is_empty() && problem["blocks"] == true;
                Some(problems.filter(matches).count() as f64)
            }),
        };
        value.unwrap_or(f64::NAN)
    }
}

fn measure_report_error(recording: &Recording, run: &Value) -> Option<f64> {
    let [start, end] = ["started_at_ms", "ended_at_ms"].map(|key| Some(recording.seconds_at(run[key].as_i64()?)));
    let window = start?..end?;
    let clients = 0..recording.clients.len();
    let sent: usize = clients.map(|client| recording.samples(client, &window).len()).sum();
    let outcomes = run["measurements"]["outcomes"].as_object()?.values();
    let reported: f64 = outcomes.filter_map(Value::as_f64).sum();
    Some(100.0 * (reported / sent as f64 - 1.0).abs())
}

fn measure_prediction_error(recording: &Recording, prediction: &Value, from: f64) -> Option<f64> {
    let loads = prediction["services"][0]["regions"].as_array()?;
    let clients = 0..recording.clients.len();
    let samples = clients.flat_map(|client| recording.samples(client, &(from..recording.end)));
    let served: Vec<_> = samples.map(|sample| sample.region()).collect();
    let error = |region: Region| {
        let load = loads.iter().find(|load| load["region"] == region.name());
        let predicted = load.and_then(|load| load["percent"].as_f64()).unwrap_or(0.0);
        let real = served.iter().filter(|by| **by == Some(region)).count();
        (predicted - 100.0 * real as f64 / served.len() as f64).abs()
    };
    Region::ALL.into_iter().map(error).reduce(f64::max)
}

impl fmt::Display for OutputMetric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SecondsToName(tool, region, causes) => {
                write!(f, "seconds until {tool} says {} in {region}", causes.join(" or "))
            }
            Self::Findings(tool) => write!(f, "findings of {tool}"),
            Self::OtherFindings(tool, region) => write!(f, "findings of {tool} other than unreachable in {region}"),
            Self::ExitCode => write!(f, "exit code"),
            Self::ReportError => write!(f, "% between the report's and the clients' request counts"),
            Self::SecondsToAbort => write!(f, "seconds until the guard ends the drill"),
            Self::PredictionError => write!(f, "points between predicted and real shares"),
            Self::Predicted("") => write!(f, "predicted problems"),
            Self::Predicted(cause) => write!(f, "predictions of `{cause}`"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tool_must_name_the_right_region_and_cause() {
        let texts = [
            "all is well",
            "pay.shop  hanging in us",
            "pay.shop  slow in eu",
            "pay.shop  hanging in eu",
        ];
        let output = |(second, text): (u8, &str)| OperationOutput {
            operation: Operation::Ask(Tool::Top),
            ended: second.into(),
            exit_code: Some(0),
            text: text.to_owned(),
        };
        let recording = Recording {
            outputs: (1..).zip(texts).map(output).collect(),
            ..Recording::default()
        };
        let seconds = |causes| OutputMetric::SecondsToName(Tool::Top, Region::Eu, causes).measure(&recording, 0.0);
        assert_eq!((seconds(&["hanging"]), seconds(&["errors"])), (4.0, f64::INFINITY));
        assert_eq!(OutputMetric::Findings(Tool::Top).measure(&recording, 0.0), 3.0);
        assert!(OutputMetric::Findings(Tool::Why).measure(&recording, 0.0).is_nan());
    }
}
