//! Blocks links between directors, so that the others must relay their messages.

use holdfast_tests::prelude::*;

#[test]
fn chain_of_directors_works_and_names_its_broken_links() -> Result<()> {
    let lab = Lab::serving(4, 1, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    lab.listen("probe", lab.front(7100), lab.echo(0, 7100)?, "")?;
    cluster.wait_until_applied(&[])?;
    let connect = |_| net::connect_echo(lab.client(), lab.front(7100), TIMEOUT);
    let streams: Vec<_> = (0..20).map(connect).collect::<Result<_>>()?;
    let block = |from: usize, to: usize| {
        net::filter(
            &lab.directors[to].netns,
            "input",
            &format!("ip saddr {} drop", lab.directors[from].addr),
        )
    };
    [(0, 2), (3, 0), (1, 3)].into_iter().try_for_each(|(from, to)| block(from, to))?;
    let stopped = cluster.stop("d4")?;
    cluster.restart(stopped)?;
    for director in cluster.live() {
        director.wait_until_settled(TIMEOUT)?;
        let links = ["d1 cannot reach d3", "d4 cannot reach d1", "d2 cannot reach d4"];
        wait_for_text(&links, TIMEOUT, || director.warnings())?;
    }
    streams.iter().try_for_each(|stream| net::echo(stream, 1))?;
    cluster.live().iter().try_for_each(|director| net::filter(&director.netns, "input", ""))?;
    until("the links work", TIMEOUT, || {
        Ok(!cluster.live()[0].warnings()?.contains("cannot reach"))
    })?;
    lab.down()
}
