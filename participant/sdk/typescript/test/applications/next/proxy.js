import { middleware } from 'synod-sdk/web';

export const proxy = middleware({ joins: ['POST /reservations/:item'] });
