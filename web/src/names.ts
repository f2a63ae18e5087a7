// Names of nodes. Most reports have only their numbers, but operators know their servers by host.
import type { Node } from './api'

let known: Node[] = []

/** Called before each rendering of the pages. */
export function setNodes(nodes: Node[]) {
  known = nodes
}

/** The nodes, for texts that depend on their number or state. */
export const allNodes = () => known

/** False with a single server: then nothing about standbys or load balancing applies. */
export const hasSeveralNodes = () => known.length > 1

/** Returns the name of a node, or its number if it is no longer configured. */
export function nameOf(id: number | string | null): string {
  return known.find((node) => `${node.id}` === `${id}`)?.name ?? `node ${id}`
}

/**
 * Replaces the numbers of nodes in a sentence of the server with their names, except within double quotes.
 * A table or an application may be named "node 1", too. So a sentence that may contain such a name without quotes must not get here.
 */
export function withNames(text: string): string {
  return text.replace(/"[^"]*"|\bnode (\d+)\b/g, (found, id?: string) => (id === undefined ? found : nameOf(id)))
}

/** Kinds of incidents and routing rules whose sentences name nodes, and nothing that a user has named. */
const ABOUT_NODES = ['lag', 'node_slow', 'recovery_conflict', 'second_primary', 'node_unusable', 'delay_over', 'delay_unknown', 'lower_delay']

/** Returns a sentence of an incident or routing rule of this kind, with the names of nodes if that is safe. */
export function sentenceOf(kind: string, text: string): string {
  return ABOUT_NODES.includes(kind) ? withNames(text) : text
}
