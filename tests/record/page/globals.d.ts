// The recording, and what the type-checked scripts use of the page's other scripts. All share one scope.

interface Log {
  first: number;
  last: number;
  /** Where each term begins. */
  runs: [index: number, term: number][];
}

interface HardState {
  term: number;
  vote: number | null;
  commit: number;
}

/** See `record/view.rs` and `record/details.rs`. */
interface ServerState extends HardState {
  role: 'follower' | 'pre-candidate' | 'candidate' | 'leader' | 'stopped';
  log: Log;
  disk: Log & HardState;
  applied: number;
  next: [server: number, index: number][];
  matched: [server: number, index: number][];
  proposals: [index: number, term: number, command: string][];
  keys?: { pairs: [key: string, value: string][]; count: number };
  timer: [start: number, end: number] | null;
}

type ReadyPart = [name: string, contents: string];

interface RunEvent {
  text: string;
  line: number;
  server: number | null;
  ready?: ReadyPart[];
  client?: 'asks' | 'told';
  answer?: string;
  entry?: [index: number, term: number];
}

interface ClientRequest {
  text: string;
  /** The event in which it was asked. */
  from: number;
  value?: string;
}

interface Run {
  name?: string;
  title: string;
  script: string[];
  outputs: string;
  isExtra?: boolean;
}

type Attributes = Record<string, string | number | boolean | undefined>;
type Failure = { text: string } | undefined;

// All pages.
declare const MODULE: string;
declare const runs: Run[];
declare const run: Run;
declare const story: Run | undefined;
declare const events: RunEvent[];
declare const last: number;
declare const position: number;
declare const servers: number[];
declare const turns: Map<number, number[]>;
declare const hidden: Set<string>;
declare const isWatching: boolean;
declare const requestAt: Map<number, ClientRequest>;
declare function $(id: string): HTMLElement;
declare function escape(text: string | number): string;
declare function shorten(text: string, length: number): string;
declare function tint(term: number): string;
declare function stateAt(id: number, e: number): ServerState | undefined;
declare function termAt(log: Log, index: number): number | undefined;
declare function crashAt(e: number): number | undefined;
declare function isStores(): boolean;
declare function requestStory(next: Run): Failure | Promise<Failure>;
declare function begin(outcome: Failure | Promise<Failure>): void;
declare function rememberRun(how: 'pushState' | 'replaceState'): void;

// The moving view.
declare const REST_SECONDS: number;
declare const chapters: { text: string; from: number }[];
declare const chapter: number;
declare const jobs: Promise<void>;
declare let isPaused: boolean;
declare let secondsRead: number;
declare let secondsAtRest: number;
declare function chapterEnd(n?: number): number;
declare function restingTime(n: number): number;
declare function readingTime(): number;
declare function seek(e: number, time?: number, caption?: number): void;
declare function pause(on: boolean): void;
declare function speedNow(): number;
declare function prefersStillness(): boolean;
declare function drawView(): void;
declare function enqueue(job: () => void): Promise<void>;
declare function act(lines: () => string[]): Promise<void>;
declare function toggleServer(id: number, how?: 'kill' | 'power-off'): void;
declare function update(element: Element, parts: Attributes): Element;
declare function place(parent: Element, tag: string, items: Attributes[]): Element[];
declare function classes(flags: Record<string, boolean>): string;
declare function entryName(index: number, term: number): string;
declare function toldAlike(request: ClientRequest): ClientRequest[];
declare function shortName(text: string): string;
declare function indexes(first: number, end: number): number[];
declare function inWords(names: string[]): string;

// The tests.
declare const native: [file: string, run: { entries: Record<string, string>; events: (RunEvent & { states?: Record<number, Partial<ServerState>> })[] }][];
declare function expect(is: unknown, what: string): void;
declare function all(selector: string, within?: Element): HTMLElement[];
declare function textsOf(selector: string, within?: Element): string[];
declare function press(key: string): void;
declare function tap(selector: string, text?: string): Promise<void>;
declare function openLink(address: string): Promise<void>;
declare function watchUntil(is: () => unknown, what: string): Promise<void>;
declare function startAfresh(): Promise<void>;
declare function checkContrasts(): void;
