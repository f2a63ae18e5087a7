// The choice of the time that charts show.
export const HOUR = 3600
export const DAY = 24 * HOUR

const RANGES = { '15 min': HOUR / 4, '1 h': HOUR, '6 h': 6 * HOUR, '24 h': DAY }

/** Returns the shortest range that contains this time, with a minute before it. */
export function rangeFor(time = Infinity): number {
  return Object.values(RANGES).find((range) => Date.now() / 1000 - range < time - 60) ?? DAY
}

export function RangeChoice({ range, onChange }: { range: number; onChange: (range: number) => void }) {
  return (
    <div class="ranges" role="group" aria-label="Range of the charts">
      {Object.entries(RANGES).map(([label, seconds]) => (
        <button type="button" aria-pressed={seconds === range} onClick={() => onChange(seconds)}>
          {label}
        </button>
      ))}
    </div>
  )
}
