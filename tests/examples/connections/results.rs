//! Collects one figure for each balancer and round.

use std::collections::BTreeMap;

use holdfast_tests::rounds::Summary;

use crate::testbed::Balancer;

#[derive(Default)]
pub struct Results(BTreeMap<Balancer, Vec<f64>>);

impl Results {
    pub fn push(&mut self, balancer: Balancer, figure: f64) {
        self.0.entry(balancer).or_default().push(figure);
    }

    pub fn summary(&self, balancer: Balancer) -> Summary {
        Summary::of(self.0[&balancer].iter().copied())
    }

    /// Subtracts the figure that `base` had in the same round.
    pub fn above(&self, base: Balancer) -> Results {
        self.combine(base, |figure, base| figure - base)
    }

    /// Divides by the figure that `base` had in the same round.
    pub fn against(&self, base: Balancer) -> Results {
        self.combine(base, |figure, base| figure / base)
    }

    fn combine(&self, base: Balancer, operation: fn(f64, f64) -> f64) -> Results {
        let combined = |figures: &[f64]| {
            figures.iter().zip(&self.0[&base]).map(|(a, b)| operation(*a, *b)).collect()
        };
        Results(self.0.iter().map(|(balancer, figures)| (*balancer, combined(figures))).collect())
    }

    /// Prints each balancer's median and range.
    pub fn print(&self, heading: &str, digits: usize) {
        println!("{heading}");
        for balancer in self.0.keys() {
            println!("  {:<28}{:.digits$}", balancer.name(), self.summary(*balancer));
        }
    }
}
