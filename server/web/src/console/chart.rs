//! Curves of the last minutes.

use maud::{Html, html};

const WIDTH: f64 = 240.0;
const HEIGHT: f64 = 40.0;

/// A curve, oldest value first. A missing value is a gap.
#[allow(clippy::cast_precision_loss, reason = "there are some hundred values")]
pub(super) fn curve(label: &str, values: &[Option<f64>]) -> Html {
    let highest = values.iter().flatten().copied().fold(0.0, f64::max);
    let scale = if highest > 0.0 { (HEIGHT - 2.0) / highest } else { 0.0 };
    let step = WIDTH / (values.len().max(2) - 1) as f64;
    let mut path = String::new();
    let mut is_drawing = false;
    for (place, value) in values.iter().enumerate() {
        if let Some(value) = value {
            let (x, y) = (place as f64 * step, HEIGHT - 1.0 - value * scale);
            path.push_str(&format!("{}{x:.1} {y:.1}", if is_drawing { 'L' } else { 'M' }));
        }
        is_drawing = value.is_some();
    }
    html! {
        svg.curve viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img" aria-label=(label) {
            path d=(path) {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_value_interrupts_the_curve() {
        let text = curve("open", &[Some(0.0), Some(2.0), None, Some(1.0)]).into_string();
        assert!(text.contains(r#"d="M0.0 39.0L80.0 1.0M240.0 20.0""#), "{text}");
        assert!(curve("nothing", &[]).into_string().contains(r#"d="""#));
    }
}
