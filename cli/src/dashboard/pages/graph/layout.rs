//! Layered graph layout after Sugiyama: callers are left of their services, and an edge that skips a layer gets a gap of
//! its own there. Deterministic, no I/O.

/// In pixels.
pub(super) const NODE_WIDTH: i32 = 196;
pub(super) const NODE_HEIGHT: i32 = 60;
/// The gap between layers grows with the graph's height, so that steep edges stay apart, up to `WIDTH_PREFERRED`.
const LAYER_GAP_MIN: i32 = 76;
const WIDTH_PREFERRED: i32 = 1_100;
const NODE_GAP: i32 = 12;
/// The height that an edge takes in a layer that it skips.
const EDGE_GAP: i32 = 9;
const MARGIN: i32 = 4;
/// How often the layers are sorted in each direction to reduce crossings.
const SWEEPS: usize = 4;

pub(super) type Point = (i32, i32);

pub(super) struct GraphLayout {
    pub(super) width: i32,
    pub(super) height: i32,
    /// The top left corner of each node.
    pub(super) nodes: Vec<Point>,
    /// The points of each edge, from the caller to the service.
    pub(super) routes: Vec<Vec<Point>>,
}

impl GraphLayout {
    /// No edge may connect a node to itself.
    pub(super) fn new(count: usize, edges: &[(usize, usize)]) -> Self {
        // A slot is a node, or from `count` on the place where an edge passes through a layer.
        let mut layer_of = assign_layers(count, edges);
        let mut chains = Vec::new();
        for &(from, to) in edges {
            let (left, right) = if layer_of[from] < layer_of[to] {
                (from, to)
            } else {
                (to, from)
            };
            let (first, skipped) = (layer_of.len(), layer_of[left] + 1..layer_of[right]);
            layer_of.extend(skipped);
            chains.push(
                [left]
                    .into_iter()
                    .chain(first..layer_of.len())
                    .chain([right])
                    .collect::<Vec<_>>(),
            );
        }
        let size = |slot: usize| if slot < count { NODE_HEIGHT + NODE_GAP } else { EDGE_GAP };
        let (layers, middles) = arrange_slots(&layer_of, &chains, size);
        let height = layers
            .iter()
            .map(|layer| layer.iter().map(|slot| size(*slot)).sum::<i32>())
            .max()
            .unwrap_or(0);
        let columns = layers.len() as i32;
        let room = (WIDTH_PREFERRED - columns * NODE_WIDTH) / (columns - 1).max(1);
        let gap = (height / 2).min(room).max(LAYER_GAP_MIN);
        let x = |slot: usize| MARGIN + layer_of[slot] as i32 * (NODE_WIDTH + gap);
        let y = |slot: usize| MARGIN + height / 2 + middles[slot];
        let route = |(chain, (from, _)): (&Vec<usize>, &(usize, usize))| {
            let is_forward = chain[0] == *from;
            // Keep an edge that points back apart from the one that points forward.
            let shift = |slot: usize| {
                if is_forward || slot >= count {
                    0
                } else {
                    NODE_HEIGHT / 4
                }
            };
            let sides = chain
                .iter()
                .flat_map(|&slot| [0, NODE_WIDTH].map(|side| (x(slot) + side, y(slot) + shift(slot))));
            let mut points: Vec<_> = sides.skip(1).take(chain.len() * 2 - 2).collect();
            if !is_forward {
                points.reverse();
            }
            points
        };
        Self {
            width: 2 * MARGIN + columns * (NODE_WIDTH + gap) - gap,
            height: 2 * MARGIN + height,
            nodes: (0..count).map(|node| (x(node), y(node) - NODE_HEIGHT / 2)).collect(),
            routes: chains.iter().zip(edges).map(route).collect(),
        }
    }
}

/// Puts each node one layer right of its last caller. A cycle is broken at the node with the fewest remaining callers.
fn assign_layers(count: usize, edges: &[(usize, usize)]) -> Vec<usize> {
    let mut layers = vec![None; count];
    loop {
        let unplaced_callers = |node: &usize| {
            edges
                .iter()
                .filter(|(from, to)| to == node && layers[*from].is_none())
                .count()
        };
        let Some(next) = (0..count)
            .filter(|node| layers[*node].is_none())
            .min_by_key(unplaced_callers)
        else {
            return layers.into_iter().flatten().collect();
        };
        let neighbors = edges.iter().filter(|(from, to)| *from == next || *to == next);
        let last = neighbors.filter_map(|(from, to)| layers[from + to - next]).max();
        layers[next] = Some(last.map_or(0, |last: usize| last + 1));
    }
}

/// Sorts each layer by the mean position of its slots' neighbors. Returns the layers, and each slot's middle relative to
/// the middle of the graph.
fn arrange_slots(
    layer_of: &[usize],
    chains: &[Vec<usize>],
    size: impl Fn(usize) -> i32,
) -> (Vec<Vec<usize>>, Vec<i32>) {
    let mut layers = vec![Vec::new(); layer_of.iter().max().map_or(1, |last| last + 1)];
    for (slot, layer) in layer_of.iter().enumerate() {
        layers[*layer].push(slot);
    }
    let (mut left, mut right) = (vec![Vec::new(); layer_of.len()], vec![Vec::new(); layer_of.len()]);
    for pair in chains.iter().flat_map(|chain| chain.windows(2)) {
        right[pair[0]].push(pair[1]);
        left[pair[1]].push(pair[0]);
    }
    let mut middles = vec![0; layer_of.len()];
    let forward = (0..layers.len()).map(|layer| (layer, &left));
    let backward = (0..layers.len()).rev().map(|layer| (layer, &right));
    for (layer, neighbors) in (0..SWEEPS).flat_map(|_| forward.clone().chain(backward.clone())) {
        let slots = &mut layers[layer];
        slots.sort_by_cached_key(|slot| match neighbors[*slot].len() {
            0 => middles[*slot],
            count => neighbors[*slot].iter().map(|other| middles[*other]).sum::<i32>() / count as i32,
        });
        let mut top = -slots.iter().map(|slot| size(*slot)).sum::<i32>() / 2;
        for slot in slots {
            middles[*slot] = top + size(*slot) / 2;
            top += size(*slot);
        }
    }
    (layers, middles)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_are_on_the_left_and_edges_do_not_cross() {
        let layout = GraphLayout::new(4, &[(0, 3), (1, 2)]);
        let [a, b, c, d] = layout.nodes[..] else { panic!() };
        assert!(a.0 < d.0 && b.0 < c.0);
        assert_eq!((a.1, b.1), (d.1, c.1));
    }

    #[test]
    fn tall_graph_uses_the_width_of_the_page() {
        let edges: Vec<_> = (1..25).map(|service| (0, service)).collect();
        assert_eq!(GraphLayout::new(25, &edges).width, WIDTH_PREFERRED + 2 * MARGIN);
    }

    #[test]
    fn cycles_and_long_edges_avoid_nodes() {
        let edges = [(0, 1), (1, 2), (2, 3), (3, 1), (0, 3), (2, 1), (0, 4)];
        let layout = GraphLayout::new(6, &edges);
        let covers = |(left, top): Point, (x, y): Point| {
            (left..=left + NODE_WIDTH).contains(&x) && (top..=top + NODE_HEIGHT).contains(&y)
        };
        let nodes_at = |point: &Point| {
            (0..6)
                .filter(|node| covers(layout.nodes[*node], *point))
                .collect::<Vec<_>>()
        };
        for ((from, to), route) in edges.iter().zip(&layout.routes) {
            assert_eq!(
                route.iter().flat_map(nodes_at).collect::<Vec<_>>(),
                [*from, *to],
                "{route:?}"
            );
        }
        for (node, corner) in layout.nodes.iter().enumerate() {
            assert_eq!(nodes_at(corner), [node]);
            assert!(corner.1 >= 0 && corner.1 + NODE_HEIGHT <= layout.height && corner.0 + NODE_WIDTH <= layout.width);
        }
    }
}
