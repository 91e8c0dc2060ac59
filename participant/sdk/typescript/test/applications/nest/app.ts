// biome-ignore-all lint/style/useImportType: NestJS reads the types of parameters at run time.

/** An application as Nest 10 generates it: CommonJS, `moduleResolution: node` and Jest. The guide quotes it. */

import { HttpModule, HttpService } from '@nestjs/axios';
import { ConflictException, Controller, Injectable, Module, Param, Post } from '@nestjs/common';
import { InjectRepository, TypeOrmModule } from '@nestjs/typeorm';
import { firstValueFrom } from 'rxjs';
import { Synod, type Transaction } from 'synod-sdk';
import { inTransaction } from 'synod-sdk/axios';
import { Join, SynodModule, Txn } from 'synod-sdk/nest';
import { enlist, register } from 'synod-sdk/typeorm';
import { Column, DataSource, Entity, PrimaryColumn, PrimaryGeneratedColumn, Repository } from 'typeorm';

@Entity()
export class Order {
  @PrimaryGeneratedColumn() id!: number;
  @Column() item!: string;
}

@Entity()
export class Reservation {
  @PrimaryColumn() item!: string;
}

@Injectable()
export class InventoryService {
  constructor(@InjectRepository(Reservation) private readonly reservations: Repository<Reservation>) {}

  async reserve(item: string, txn?: Transaction) {
    const reservations = await enlist(txn, this.reservations);
    if (await reservations.existsBy({ item })) throw new ConflictException('sold out');
    return reservations.save({ item });
  }
}

@Controller('reservations')
export class InventoryController {
  constructor(private readonly inventory: InventoryService) {}

  @Post(':item')
  @Join()
  async reserve(@Param('item') item: string, @Txn() txn: Transaction) {
    await txn.independentBy(`item:${item}`);
    return this.inventory.reserve(item, txn);
  }
}

@Controller('orders')
export class OrdersController {
  constructor(
    @InjectRepository(Order) private readonly orders: Repository<Order>,
    private readonly http: HttpService,
    private readonly synod: Synod,
  ) {}

  @Post(':item')
  async place(@Param('item') item: string) {
    const { value } = await this.synod.transaction(async (txn) => {
      await txn.independentBy('orders');
      const orders = await enlist(txn, this.orders);
      const order = await orders.save({ item });
      const url = `${process.env.INVENTORY_URL}/reservations/${encodeURIComponent(item)}`;
      await firstValueFrom(this.http.post(url, {}, inTransaction(txn, this.http.axiosRef)));
      return order;
    });
    return value;
  }
}

@Module({
  imports: [TypeOrmModule.forFeature([Order, Reservation]), HttpModule.register({ proxy: false })],
  controllers: [InventoryController, OrdersController],
  providers: [InventoryService],
  exports: [InventoryService],
})
export class ShopModule {}

const database = {
  type: 'postgres',
  url: process.env.DATABASE_URL,
  autoLoadEntities: true,
  synchronize: true,
} as const;

@Module({ imports: [TypeOrmModule.forRoot(database), SynodModule.forRoot(), ShopModule] })
export class AppModule {
  constructor(dataSource: DataSource) {
    register(dataSource);
  }
}
