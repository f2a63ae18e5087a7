// Line chart, drawn by uPlot.
import { useEffect, useRef, useState } from 'preact/hooks'
import uPlot from 'uplot'
import type { Event } from './api'
import { failuresOf } from './events'
import { clock, duration, spanOf } from './format'
import { isEssential, useOutages } from './live'
import { useTheme } from './theme'

/** Colours of the nodes, by number. They differ in brightness, too. */
const COLORS = {
  light: ['#1f5fa8', '#c2570c', '#2e7d4f', '#8a3ea8', '#0e7c86', '#b3261e', '#6b5b00', '#4b4ecf', '#a03268', '#5c6672'],
  dark: ['#6fb1ff', '#ff9f5a', '#6fd39a', '#d59bf0', '#5fd0da', '#ff8a80', '#e0cb54', '#a9abff', '#f28ebc', '#aab4bf'],
}

/** All charts show the cursor at the same time. */
const CURSOR = 'time'

/** Labels of the time axis. A small chart has room only for its ends. */
const CLOCK_TIMES: uPlot.Axis = { space: 75, values: (_, times, __, ___, step) => times.map((time) => clock(time).slice(0, step < 60 ? 8 : 5)) }
const ENDS: uPlot.Axis = { gap: 10, splits: (_, __, min, max) => [min, max], values: (_, [min = 0, max = 0]) => [`${duration(max - min)} ago`, 'now'] }
const PAST_ENDS: uPlot.Axis = { ...ENDS, values: (_, times) => times.map((time) => clock(time).slice(0, 5)) }

/** Returns the ends of the time axis, at least 10 s apart. uPlot itself would stretch a single sample over 1000 days. */
function timeRange(chart: uPlot): uPlot.Range.MinMax {
  const times = chart.data[0]
  const last = times[times.length - 1] ?? Date.now() / 1000
  return [Math.min(times[0] ?? last, last - 10), last]
}

/** Returns the values between two gaps, which a line does not show. */
function isolatedPoints(chart: uPlot, series: number): number[] {
  const values = Array.from<number | null | undefined>(chart.data[series] ?? [])
  return values.flatMap((value, at) => (value != null && values[at - 1] == null && values[at + 1] == null ? [at] : []))
}

export interface Line {
  /** Selects the colour. */
  id: number
  label: string
  values: (number | null)[]
}

interface ChartProps {
  title: string
  times: number[]
  lines: Line[]
  format: (value: number) => string
  isSmall?: boolean
  events?: Event[]
  onSelect?: (time: number) => void
}

/** Returns the lines of a chart that has only one. */
export function line(values: (number | null)[]): Line[] {
  return [{ id: 0, label: '', values }]
}

export function Chart({ title, times, lines, format, isSmall, events = [], onSelect }: ChartProps) {
  const height = isSmall ? 110 : 170
  const frame = useRef<HTMLDivElement>(null)
  const plot = useRef<uPlot | undefined>(undefined)
  const isOutdated = useOutages().some((outage) => isEssential(outage) || outage.report.endsWith('history'))
  const latest = useRef({ events, onSelect })
  latest.current = { events, onSelect }
  const [index, setIndex] = useState<number | null>(null)
  const theme = useTheme() === 'dark' ? 'dark' : 'light'
  const color = (id: number) => COLORS[theme][id % COLORS[theme].length] as string
  const data = [times, ...lines.map((one) => one.values)] as uPlot.AlignedData
  const ids = lines.map((one) => one.id)

  useEffect(() => {
    const element = frame.current
    if (element === null) return
    const style = getComputedStyle(element)
    // uPlot draws on a canvas, which needs colours without variables: the style of the frame contains them.
    const grid = { stroke: style.borderTopColor, width: 1 }
    const axis = { stroke: style.color, font: `12px ${style.fontFamily}`, grid, ticks: { show: false } }
    const chart = new uPlot(
      {
        width: element.clientWidth,
        height,
        padding: [8, 24, 0, 0],
        legend: { show: false },
        cursor: { sync: { key: CURSOR }, drag: { setScale: false, x: false, y: false }, y: false },
        scales: {
          x: { range: timeRange },
          y: { range: (_, __, max) => [0, max > 0 ? max * 1.1 : 1] },
        },
        axes: [
          { ...axis, size: 32, ...(!isSmall ? CLOCK_TIMES : isOutdated ? PAST_ENDS : ENDS) },
          { ...axis, size: 62, space: 24, values: (_, numbers) => numbers.map(format) },
        ],
        series: [{}, ...ids.map((id) => ({ stroke: color(id), width: 1.75, points: { show: false, size: 5, fill: color(id), filter: isolatedPoints } }))],
        hooks: {
          setCursor: [(chart) => setIndex(chart.cursor.idx ?? null)],
          drawClear: [(chart) => markEvents(chart, latest.current.events, style)],
        },
      },
      data,
      element,
    )
    const select = () => {
      const at = chart.cursor.left === undefined ? -1 : chart.posToVal(chart.cursor.left, 'x')
      if (at > 0) latest.current.onSelect?.(at)
    }
    chart.over.addEventListener('click', select)
    const observer = new ResizeObserver(() => chart.setSize({ width: element.clientWidth, height }))
    observer.observe(element)
    plot.current = chart
    return () => {
      observer.disconnect()
      chart.destroy()
    }
  }, [theme, ids.join(), isOutdated])
  useEffect(() => plot.current?.setData(data), [times[0], times.at(-1), lines[0]?.values.at(-1), events.length])

  // The last measurement counts as the present one only while new ones arrive.
  const at = index ?? (isOutdated ? times.length : times.length - 1)
  const shown = lines.map((one) => ({ ...one, value: one.values[at] ?? null }))
  const text = shown.map(({ label, value }) => `${label} ${value === null ? 'unknown' : format(value)}`).join(', ')
  return (
    <figure class="chart">
      <figcaption>
        <h2>{title}</h2>
        <ul>
          {shown.map(({ id, label, value }) => (
            <li key={id}>
              <svg viewBox="0 0 10 10" width="10" height="10" aria-hidden="true">
                <circle cx="5" cy="5" r="5" fill={color(id)} />
              </svg>
              {label} <b>{value === null ? '–' : format(value)}</b>
            </li>
          ))}
        </ul>
      </figcaption>
      <div ref={frame} class="plot" role="img" aria-label={`${title}; now ${text}`} />
    </figure>
  )
}

/** Shades the time of each incident, and draws a line at each failure and a dashed one at each migration. */
function markEvents(chart: uPlot, events: Event[], style: CSSStyleDeclaration) {
  const { ctx, bbox } = chart
  const { min = 0, max = 0 } = chart.scales.x ?? {}
  // One path, so that overlapping incidents do not hide the lines.
  const areas = new Path2D()
  ctx.save()
  for (const event of [...events.filter((one) => one.incident), ...failuresOf(events)]) {
    const [start, end] = spanOf(event)
    if (end < min || start > max) continue
    const [left = 0, right = 0] = [Math.max(start, min), Math.min(end, max)].map((at) => chart.valToPos(at, 'x', true))
    if (event.incident && event.kind !== 'migration') {
      areas.rect(left, bbox.top, Math.max(right - left, 3 * devicePixelRatio), bbox.height)
    } else {
      ctx.strokeStyle = event.incident ? style.color : style.outlineColor
      ctx.lineWidth = devicePixelRatio
      ctx.setLineDash(event.incident ? [3 * devicePixelRatio] : [])
      ctx.stroke(new Path2D(`M${left} ${bbox.top}v${bbox.height}`))
    }
  }
  ctx.globalAlpha = 0.16
  ctx.fillStyle = style.textDecorationColor
  ctx.fill(areas)
  ctx.restore()
}
