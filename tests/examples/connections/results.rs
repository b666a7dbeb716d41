//! Collects one figure for each balancer and round. A round that does not count has no figure.

use std::collections::BTreeMap;

use holdfast_tests::rounds::Summary;

use crate::testbed::Balancer;

#[derive(Default)]
pub struct Results(BTreeMap<Balancer, Vec<Option<f64>>>);

impl Results {
    pub fn push(&mut self, balancer: Balancer, figure: impl Into<Option<f64>>) {
        self.0.entry(balancer).or_default().push(figure.into());
    }

    pub fn summary(&self, balancer: Balancer) -> Summary {
        self.try_summary(balancer).expect("the balancer has a figure")
    }

    pub fn try_summary(&self, balancer: Balancer) -> Option<Summary> {
        let figures = Vec::from_iter(self.0[&balancer].iter().flatten().copied());
        (!figures.is_empty()).then(|| Summary::of(figures))
    }

    /// Subtracts the figure that `base` had in the same round.
    pub fn above(&self, base: Balancer) -> Results {
        self.combine(base, |figure, base| figure - base)
    }

    /// Divides by the figure that `base` had in the same round.
    pub fn against(&self, base: Balancer) -> Results {
        self.combine(base, |figure, base| figure / base)
    }

    /// Divides the figure that `base` had in the same round by each figure.
    pub fn inverse_against(&self, base: Balancer) -> Results {
        self.combine(base, |figure, base| base / figure)
    }

    fn combine(&self, base: Balancer, operation: fn(f64, f64) -> f64) -> Results {
        let combined = |figures: &[Option<f64>]| {
            figures.iter().zip(&self.0[&base]).map(|(a, b)| Some(operation((*a)?, (*b)?))).collect()
        };
        Results(self.0.iter().map(|(balancer, figures)| (*balancer, combined(figures))).collect())
    }

    /// Prints each balancer's median and range.
    pub fn print(&self, heading: &str, digits: usize) {
        println!("{heading}");
        for balancer in self.0.keys() {
            let summary = self.try_summary(*balancer).map(|summary| format!("{summary:.digits$}"));
            println!("  {:<28}{}", balancer.name(), summary.as_deref().unwrap_or("no result"));
        }
    }
}
